"""The budget sends what mixes most in a second, within the line, the steps and the round trip."""

from __future__ import annotations

import math

import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import LOW_RANK, NEAR
from p2pfl.core.cycle.pace import Bounds, Pace
from p2pfl.core.links.budget import LINE_SHARE, budget_of
from p2pfl.core.links.links import Basis
from p2pfl.core.parameters import OPAQUE, Entry, Layout
from tests.core.low_rank.layouts import layout_of

LAYOUT = layout_of((128, 784), (128,), (10, 128))
BUDGET, FREE = budget_of(NodeConfig(), LAYOUT), Pace(NodeConfig()).bounds


def test_a_thin_line_gets_low_rank_as_often_as_its_share_allows():
    choice = BUDGET.choose(1e5, 0.002, FREE)
    assert (choice.codec, choice.basis) == (LOW_RANK, Basis.LINK_RATE)
    assert 0.8 < BUDGET.ranks[choice.rank].nbytes / choice.cycle_s / (LINE_SHARE * 1e5) < 1


def test_a_link_that_is_not_measured_gets_the_smallest_exchange():
    assert BUDGET.choose(0.0, 0.0, FREE).codec == LOW_RANK


@pytest.mark.parametrize(
    ("latency_s", "bounds", "basis"),
    [(1.0, FREE, Basis.ROUND_TRIP), (0.002, Bounds(0.5, 0.5), Basis.STEPS)],
)
def test_a_cycle_that_is_long_anyway_carries_the_most_that_fits(latency_s, bounds, basis):
    choice = BUDGET.choose(1e6, latency_s, bounds)
    assert (choice.codec, choice.basis, choice.cycle_s) == (NEAR, basis, 0.5)
    assert BUDGET.choose(math.inf, latency_s, bounds) is None


def test_exchanges_that_the_user_asks_for_share_the_line_and_the_allowance_of_requests():
    config = NodeConfig(gossip={"exchanges_per_cycle": 3})
    cycles_s = [one.choose(1e5, 0.002, FREE).cycle_s for one in (BUDGET, budget_of(config, LAYOUT))]
    assert cycles_s[1] == pytest.approx(3 * cycles_s[0])
    assert Pace(config).bounds.least_s == pytest.approx(3 * FREE.least_s)


def test_a_private_node_has_no_budget():
    assert budget_of(NodeConfig(privacy={"epsilon": 8, "steps": 1000}), LAYOUT) is None


@pytest.mark.parametrize(
    "layout",
    [layout_of((10, 784)), layout_of((128, 784), (200_000,)), Layout((Entry(OPAQUE, (10**5,)),))],
    ids=["thin", "mostly a vector", "unknown"],
)
def test_a_model_that_gains_little_has_no_budget(layout):
    assert budget_of(NodeConfig(), layout) is None


def test_the_rank_rises_while_the_line_has_room_in_the_cycle_that_the_processor_allows():
    budget = budget_of(NodeConfig(), layout_of((512, 4608), (512, 4608)))
    choices = [budget.choose(rate, 0.002, FREE) for rate in (1e5, 6e5, 2e6)]
    assert [one.rank for one in choices] == [12, 24, 48]
    for choice, rate in zip(choices, (1e5, 6e5, 2e6), strict=True):
        assert budget.ranks[choice.rank].nbytes / choice.cycle_s <= LINE_SHARE * rate
