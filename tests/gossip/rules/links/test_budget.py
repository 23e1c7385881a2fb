"""The budget sends what mixes most in a second, within the line, the steps and the round trip."""

from __future__ import annotations

import math
from itertools import pairwise

import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import LOW_RANK, NEAR
from p2pfl.core.links.links import Basis
from p2pfl.core.parameters import OPAQUE, Entry, Layout
from p2pfl.gossip.rules.links.budget import budget_of
from p2pfl.gossip.rules.pace import Pace
from tests.gossip.rules.low_rank.layouts import layout_of

LAYOUT = layout_of((128, 784), (128,), (10, 128))
BUDGET, FREE = budget_of(NodeConfig(), LAYOUT), Pace(NodeConfig()).least_cycle_s


def mean_nbytes(shapes):
    return (shapes.nbytes + shapes.turned.nbytes) / 2


def test_a_thin_line_gets_low_rank_as_often_as_it_carries_that():
    choice = BUDGET.choose(1e5, 0.002, FREE)
    assert (choice.codec, choice.basis) == (LOW_RANK, Basis.LINK_RATE)
    assert 0.8 < mean_nbytes(BUDGET.ranks[choice.rank]) / choice.cycle_s / 1e5 < 1


def test_a_link_that_is_not_measured_gets_the_smallest_exchange():
    assert BUDGET.choose(0.0, 0.0, FREE).codec == LOW_RANK


@pytest.mark.parametrize(
    ("latency_s", "least_s", "basis"),
    [(1.0, FREE, Basis.ROUND_TRIP), (0.002, 0.5, Basis.STEPS)],
)
def test_a_cycle_that_is_long_anyway_carries_the_most_that_fits(latency_s, least_s, basis):
    choice = BUDGET.choose(1e6, latency_s, least_s)
    assert (choice.codec, choice.basis, choice.cycle_s) == (NEAR, basis, 0.5)
    assert BUDGET.choose(math.inf, latency_s, least_s) == choice


def test_a_faster_line_never_gets_a_longer_cycle_or_a_lower_rank_and_from_some_rate_on_no_more():
    choices = [BUDGET.choose(10 ** (power / 4), 0.002, FREE) for power in range(16, 40)]
    assert {one.codec for one in choices} == {LOW_RANK}
    for slower, faster in pairwise(choices):
        assert faster.rank > slower.rank or faster.cycle_s <= slower.cycle_s
        assert faster.rank >= slower.rank
    assert BUDGET.choose(2.5e6, 0.002, FREE) == choices[-1]


def test_exchanges_that_the_user_asks_for_share_the_line_and_the_allowance_of_requests():
    config = NodeConfig(gossip={"exchanges_per_cycle": 3})
    cycles_s = [one.choose(1e5, 0.002, FREE).cycle_s for one in (BUDGET, budget_of(config, LAYOUT))]
    assert cycles_s[1] == pytest.approx(3 * cycles_s[0])
    assert Pace(config).least_cycle_s == pytest.approx(3 * FREE)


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
    choices = [budget.choose(rate, 0.002, FREE) for rate in (1e5, 3e5, 2e6)]
    assert [one.rank for one in choices] == [12, 24, 48]
    for choice, rate in zip(choices, (1e5, 3e5, 2e6), strict=True):
        assert mean_nbytes(budget.ranks[choice.rank]) / choice.cycle_s <= rate
