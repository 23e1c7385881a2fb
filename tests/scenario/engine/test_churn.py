"""Churn schedules and step times: distributions and CSV traces."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.scenario.engine.churn import draw_nodes, initially_absent, schedule, step_times
from p2pfl.scenario.spec import Compute, Scenario, names


def scenario(nodes: int = 4, **churn: Any) -> Scenario:
    return Scenario.model_validate(
        {"nodes": nodes, "duration": {"seconds": 1000.0}, "churn": churn}
    )


def planned(
    given: Scenario, horizon_s: float = 1000.0, seed: int = 1
) -> list[tuple[float, str, int]]:
    return [tuple(one) for one in schedule(given, horizon_s, np.random.default_rng(seed))]


def absences(given: Scenario, horizon_s: float) -> list[list[tuple[float, float]]]:
    """From when until when each node is away."""
    found: list[list[tuple[float, float]]] = [[] for _ in range(given.nodes)]
    left: dict[int, float] = {}
    for at, what, node in planned(given, horizon_s):
        if what in ("kill", "pause"):
            assert node not in left, "it left twice"
            left[node] = at
        elif what in ("start", "resume"):
            found[node].append((left.pop(node), at))
    for node, at in left.items():
        found[node].append((at, horizon_s))
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("offline", "state"), [(0.1, "kept"), (0.3, "lost"), (0.6, "checkpoint")])
def test_on_off_keeps_the_stated_share_away(offline: float, state: str) -> None:
    given = scenario(400, mode="on-off", offline=offline, session_s=20.0, state=state)
    away = sum(
        max(0.0, until - max(since, 200.0))
        for of_node in absences(given, 1200.0)
        for since, until in of_node
    )
    # 400 nodes, 1000 s, means of tens of seconds: standard error below 0.004
    assert away / 400_000 == pytest.approx(offline, abs=0.015)


@pytest.mark.extended
def test_on_off_times_are_exponential_and_begin_with_everybody_there() -> None:
    found = absences(scenario(500, mode="on-off", offline=0.3, session_s=20.0), 2000.0)
    firsts = np.array([of_node[0][0] for of_node in found])
    assert firsts.mean() == pytest.approx(20.0, rel=0.15)
    away = [until - since for of_node in found for since, until in of_node[:-1]]
    assert np.mean(away) == pytest.approx(20.0 * 0.3 / 0.7, rel=0.05)
    assert np.std(away) == pytest.approx(np.mean(away), rel=0.05)


def test_a_steady_start_has_the_stated_share_away_from_the_beginning() -> None:
    found = absences(scenario(1000, mode="on-off", offline=0.8, steady_start=True), 50.0)
    for at in (0.0, 5.0, 45.0):
        away = sum(any(a <= at < b for a, b in of_node) for of_node in found) / 1000
        assert away == pytest.approx(0.8, abs=0.04), at


def test_diurnal_churn_follows_its_cosine() -> None:
    found = absences(scenario(4000, mode="diurnal", offline=0.5, period_s=100.0), 300.0)
    for at in (0.0, 25.0, 50.0, 90.0, 125.0, 250.0):
        away = sum(any(a <= at < b for a, b in of_node) for of_node in found) / 4000
        expected = 0.5 * (1 - math.cos(2 * math.pi * at / 100.0)) / 2
        assert away == pytest.approx(expected, abs=0.03), at


def test_each_churn_state_has_its_own_actions() -> None:
    for state, actions in {
        "kept": ["pause", "resume"],
        "checkpoint": ["kill", "start"],
        "lost": ["kill", "wipe", "start"],
    }.items():
        found = [what for _, what, _ in planned(scenario(1, mode="on-off", state=state), 500.0)]
        assert found[: len(actions)] == actions
        assert set(found) == set(actions)


def test_the_stated_share_of_returns_loses_its_state() -> None:
    given = scenario(300, mode="on-off", state="kept", amnesia=0.25)
    actions = [what for _, what, _ in planned(given, horizon_s=2000.0)]
    wiped, resumed = actions.count("wipe"), actions.count("resume")
    assert wiped / (wiped + resumed) == pytest.approx(0.25, abs=0.02)


def test_nobody_leaves_before_the_beginning_or_after_the_end_and_all_return() -> None:
    given = scenario(100, mode="on-off", begins_s=100.0, ends_s=200.0, session_s=5.0)
    found = planned(given)
    assert found[0][0] >= 100.0
    assert found[-1][0] == 200.0
    assert all(until <= 200.0 for of_node in absences(given, 1000.0) for _, until in of_node)


@pytest.mark.slow
@given(horizon=st.floats(1.0, 400.0), longer=st.floats(1.0, 400.0), seed=st.integers(0, 99))
@pytest.mark.parametrize("mode", ["on-off", "diurnal"])
def test_a_longer_run_has_the_same_beginning(
    mode: str, horizon: float, longer: float, seed: int
) -> None:
    given = scenario(5, mode=mode, session_s=15.0, period_s=40.0, amnesia=0.5)
    short, long = (planned(given, h, seed) for h in (horizon, horizon + longer))
    assert short == [action for action in long if action[0] < horizon]


# --- traces -------------------------------------------------------------------------------------


def traced(tmp_path: Path, text: str, **churn: Any) -> list[tuple[float, str, int]]:
    path = tmp_path / "phones.csv"
    path.write_text(text)
    return planned(scenario(3, mode="trace", trace=str(path), **churn))


def test_a_churn_trace_is_followed_within_its_time_window(tmp_path: Path) -> None:
    text = "node,at,up\nn2,30,1\nn2, 10, 0\nn2,12,0\n3,0,0\nn1,5,1\n3,20.5,1\nn2,40,0\n"
    assert traced(tmp_path, text) == [
        (0.0, "kill", 0),
        (0.0, "kill", 2),
        (5.0, "start", 0),
        (10.0, "kill", 1),
        (20.5, "start", 2),
        (30.0, "start", 1),
        (40.0, "kill", 1),
    ]
    text = "node,at,up\n1,0,0\n1,5,1\n2,8,0\n2,50,1\n3,60,0\n"
    assert traced(tmp_path, text, begins_s=10.0, ends_s=40.0, state="kept") == [
        (10.0, "pause", 1),
        (40.0, "resume", 1),
    ]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "has no data rows"),
        ("node,at\n1,2\n", "line 2: 'up' is missing"),
        ("node,at,up\nn9,1,0\n", r"line 2: node 'n9' is not within n1 \.\. n3"),
        ("node,at,up\nbob,1,0\n", "line 2: node 'bob' names no node"),
        ("node,at,up\n1,1,0\n\n1,soon,1\n", "line 4: 'at' is 'soon', expected 0 or more seconds"),
        ("node,at,up\n1,-1,0\n", "line 2: 'at' is '-1', expected 0 or more seconds"),
        ("node,at,up\n1,nan,0\n", "line 2: 'at' is 'nan', expected 0 or more seconds"),
        ("node,at,up\n1,1,yes\n", "line 2: 'up' is 'yes', expected 0 or 1"),
    ],
)
def test_an_invalid_trace_is_a_clear_error(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        traced(tmp_path, text)


def test_a_trace_that_is_not_there_is_a_clear_error() -> None:
    with pytest.raises(ConfigError, match=r"none\.csv cannot be read: .*[Ff]ile"):
        planned(scenario(mode="trace", trace="none.csv"))


# --- selecting nodes -----------------------------------------------------------------------------


def selected(who: Any, up: list[int], seed: int = 0) -> list[int]:
    return draw_nodes(who, up, np.random.default_rng(seed))


def test_shares_and_counts_are_drawn_from_running_nodes() -> None:
    up = [1, 3, 5, 7, 9]
    for seed in range(20):
        assert set(selected(2, up, seed)) < set(up)
        assert len(selected(2, up, seed)) == len(selected(0.4, up, seed)) == 2
    assert selected(99, up) == selected(1.0, up) == up
    assert len(selected(0.01, up)) == 1
    assert selected(0.5, up=[]) == selected(3, up=[]) == []


@pytest.mark.parametrize(
    ("who", "places"), [(None, []), (2, [4, 5]), (0.5, [3, 4, 5]), (["n2", "n4"], [1, 3])]
)
def test_late_joiners_are_the_last_ones_unless_named(who: Any, places: list[int]) -> None:
    assert initially_absent(scenario(6, absent=who)) == places


def test_at_least_one_node_must_be_present_at_the_start() -> None:
    with pytest.raises(ConfigError, match="all 4 nodes, at least one must be there"):
        initially_absent(scenario(4, absent=["all"]))


# --- step times ----------------------------------------------------------------------------------


def times(nodes: int = 5, seed: int = 0, **compute: Any) -> NDArray[np.float64]:
    found = step_times(Compute(**compute), names(nodes), np.random.default_rng(seed))
    assert found.shape == (nodes,)
    return found


def test_step_times_have_the_stated_distribution_over_nodes() -> None:
    assert set(times(step_s=0.02)) == {0.02}
    found = times(20_000, distribution="lognormal", step_s=0.01, sigma=0.8)
    assert np.median(found) == pytest.approx(0.01, rel=0.03)
    assert np.log(found).std() == pytest.approx(0.8, rel=0.03)
    found = times(5, distribution="factors", step_s=0.01, factors=(1.0, 10.0))
    np.testing.assert_allclose(found, [0.01, 0.1, 0.01, 0.1, 0.01])


def test_a_trace_of_devices_is_dealt_out_evenly_unless_it_names_them(tmp_path: Path) -> None:
    path = tmp_path / "devices.csv"
    traced = {"distribution": "trace", "trace": str(path), "step_s": 0.5}
    path.write_text("node,step_s\nn2,0.1\n5,0.2\n")
    np.testing.assert_array_equal(times(**traced), [0.5, 0.1, 0.5, 0.5, 0.2])
    path.write_text("model, step_s\na,0.1\nb,0.2\nc,0.3\n")
    found = times(9, **traced)
    assert [round(10 * value) for value in sorted(found)] == [1, 1, 1, 2, 2, 2, 3, 3, 3]
    assert len({tuple(times(9, seed, **traced)) for seed in range(5)}) > 1
    path.write_text("step_s\n0\n")
    with pytest.raises(ConfigError, match="line 2: 'step_s' is '0', expected more than 0"):
        times(**traced)
