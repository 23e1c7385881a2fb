"""An exchange has as many directions as the cycle's steps need, if the line carries them."""

from __future__ import annotations

import math
from itertools import pairwise
from types import SimpleNamespace

import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.codecs import LOW_RANK, NEAR
from p2pfl.core.links.links import Basis
from p2pfl.core.parameters import OPAQUE, Entry, Layout
from p2pfl.gossip.rules.links.budget import budget_of
from p2pfl.gossip.rules.pace import Pace
from tests.gossip.rules.low_rank.layouts import layout_of

LAYOUT = layout_of((128, 784), (128,), (10, 128))
BUDGET, FREE = budget_of(NodeConfig(), LAYOUT), Pace(NodeConfig())
LARGE = layout_of((512, 4608), (512, 4608))


def pace_of(steps, cycle_s):
    return SimpleNamespace(steps=steps, least_cycle_s=0.025, affordable_s=cycle_s)


def mean_nbytes(shapes):
    return (shapes.nbytes + shapes.turned.nbytes) / 2


def test_a_thin_line_gets_low_rank_as_often_as_it_carries_that():
    choice = BUDGET.choose(1e5, 0.002, FREE)
    assert (choice.codec, choice.basis) == (LOW_RANK, Basis.LINK_RATE)
    assert 0.8 < mean_nbytes(BUDGET.ranks[choice.rank]) / choice.cycle_s / 1e5 < 1


def test_a_link_that_is_not_measured_gets_the_smallest_exchange():
    assert BUDGET.choose(0.0, 0.0, FREE).codec == LOW_RANK


def test_a_long_round_trip_lengthens_the_cycle_and_so_makes_room_on_the_line():
    choice = BUDGET.choose(1e6, 1.0, pace_of(20, 0.05))
    assert (choice.codec, choice.basis, choice.cycle_s) == (NEAR, Basis.ROUND_TRIP, 0.5)


def test_a_faster_line_never_gets_a_longer_cycle_or_a_lower_rank_and_from_some_rate_on_no_more():
    pace = pace_of(6, 0.1)
    budget = budget_of(NodeConfig(), LARGE)
    choices = [budget.choose(10 ** (power / 4), 0.002, pace) for power in range(16, 40)]
    assert {one.codec for one in choices} == {LOW_RANK}
    for slower, faster in pairwise(choices):
        assert faster.rank > slower.rank or faster.cycle_s <= slower.cycle_s
        assert faster.rank >= slower.rank
    assert budget.choose(1e7, 0.002, pace) == choices[-1]


def test_a_small_model_goes_whole_after_a_single_step_if_the_line_carries_it():
    choices = [BUDGET.choose(rate, 0.002, pace_of(1, 0.1)) for rate in (1e5, 1e6, 1e8)]
    assert [one.codec for one in choices] == [LOW_RANK, NEAR, NEAR]


def test_exchanges_that_the_user_asks_for_share_the_line_and_the_allowance_of_requests():
    config = NodeConfig(gossip={"exchanges_per_cycle": 3})
    cycles_s = [one.choose(1e5, 0.002, FREE).cycle_s for one in (BUDGET, budget_of(config, LAYOUT))]
    assert cycles_s[1] == pytest.approx(3 * cycles_s[0])
    assert Pace(config).least_cycle_s == pytest.approx(3 * FREE.least_cycle_s)


def test_a_private_node_has_no_budget():
    assert budget_of(NodeConfig(privacy={"epsilon": 8, "steps": 1000}), LAYOUT) is None


@pytest.mark.parametrize(
    "layout",
    [layout_of((10, 784)), layout_of((128, 784), (200_000,)), Layout((Entry(OPAQUE, (10**5,)),))],
    ids=["thin", "mostly a vector", "unknown"],
)
def test_a_model_that_gains_little_has_no_budget(layout):
    assert budget_of(NodeConfig(), layout) is None


def test_the_rank_follows_the_steps_and_a_long_cycle_gets_the_whole_model_except_on_a_device():
    budget = budget_of(NodeConfig(), LARGE)
    choices = [budget.choose(math.inf, 0.002, pace_of(steps, 1.0)) for steps in range(3, 20, 3)]
    assert [one.rank or one.codec for one in choices] == [12, 24, 48, 48, NEAR, "float32"]
    budget.has_whole = False
    assert budget.choose(math.inf, 0.002, pace_of(20, 1.0)).rank == 48


def test_a_long_cycle_gets_the_most_that_the_line_carries_in_it():
    budget, rates = budget_of(NodeConfig(), LARGE), (1e5, 2e5, 1e6, 1e7, 1e8)
    choices = [budget.choose(rate, 0.002, pace_of(20, 1.0)) for rate in rates]
    assert [one.rank or one.codec for one in choices] == [12, 24, 48, NEAR, "float32"]
    for choice, rate in zip(choices[:3], rates, strict=False):
        assert mean_nbytes(budget.ranks[choice.rank]) / rate <= choice.cycle_s <= 1.0
