from __future__ import annotations

import json
import math
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.dashboard.curves import BUDGET, POINTS, Curve, Curves


def decoded(curves: Curves, since: int = 0) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(curves.json(since))
    return found


@given(st.integers(1, 2000), st.integers(2, 50))
def test_a_curve_keeps_its_ends_and_evenly_spread_points_up_to_its_limit(
    count: int, limit: int
) -> None:
    curve = Curve()
    for at in range(count):
        curve.add(at + 1, b"%d" % at, limit)
        assert len(curve.points) <= limit + 1
    left = [int(point) for point in curve.points]
    assert (left[0], left[-1]) == (0, count - 1)
    assert len({after - before for before, after in pairwise(left[:-1])}) <= 1
    assert len(left) >= min(count, limit // 2)


def test_only_newer_points_are_sent_again() -> None:
    curves = Curves()
    curves.node("a", 1.0, 0.5, math.inf)
    curves.overall(1.0, 0.5, 0.4, 2.0)
    seen = curves.serial
    assert decoded(curves, seen) == {"nodes": {}, "overall": []}
    curves.node("b", 2.0, 0.6, None)
    assert decoded(curves, seen) == {"nodes": {"b": [[2.0, 0.6, None]]}, "overall": []}
    curves.overall(3.0, 0.5, 0.4, 2.0)
    assert decoded(curves, seen)["overall"] == [], "the same figures again are no point"
    curves.overall(4.0, None, 0.4, 2.0)
    assert decoded(curves, seen)["overall"] == [[4.0, None, 0.4, 2.0]]
    assert decoded(curves)["nodes"]["a"] == [[1.0, 0.5, None]], "what is no number is a gap"


@pytest.mark.extended
def test_a_thousand_curves_take_no_more_than_their_budget_and_one_no_more_than_its_own() -> None:
    curves, one = Curves(), Curves()
    for at in range(45):
        for node in range(1000):
            curves.node(f"{node:032x}", float(at), 0.5, 0.1)
    assert sum(len(points) for points in decoded(curves)["nodes"].values()) <= BUDGET + 1000
    for at in range(5000):
        one.node("a", float(at), 0.5, 0.1)
    assert POINTS / 2 <= len(decoded(one)["nodes"]["a"]) <= POINTS
