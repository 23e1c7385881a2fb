"""What the estimate of the mean and the update rule are told of a flow's weight."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.config import RobustConfig
from p2pfl.core.codecs import near
from p2pfl.core.parameters.parts import span
from p2pfl.gossip.rules.exchange.swarm_mean import SwarmMean
from tests.core.world import gossip_state, initiate, normal, respond, settle

SIZE = 1 << 14
GAP = 1e-3 * normal(SIZE, 1)


def pair():
    return gossip_state(normal(SIZE)), gossip_state(normal(SIZE) + GAP)


def exchange(i, j, codec, weight, part=b""):
    opened, request = initiate(i, "j", 0.0, codec, part)
    settle(i, opened, respond(j, replace(request, weight=weight))[0])


def way(vector):
    """How far a model lies from the first of the pair towards the second."""
    return (vector - normal(SIZE)) @ GAP / (GAP @ GAP)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["float32", "near"])
@pytest.mark.parametrize("weight", [0.02, 0.1, 0.5])
def test_a_first_flow_of_any_weight_shows_both_ends_their_midpoint(codec, weight):
    i, j = pair()
    for _ in range(30):  # until the ranges of `near` suit the gap
        i.x[:], j.x[:] = (one.x for one in pair())
        i.mean, j.mean = SwarmMean(), SwarmMean()
        exchange(i, j, codec, weight)
    assert [way(one.swarm_model()) for one in (i, j)] == pytest.approx([0.5, 0.5], abs=0.06)


def test_a_tiny_flow_is_not_blown_up_with_its_rounding():
    i, j = pair()
    exchange(i, j, "int8", 1e-6)
    assert np.abs(i.swarm_model() - i.x).max() < 1e-5


def test_in_robust_mode_a_claimed_weight_moves_the_estimate_no_farther_than_the_model():
    i, j = pair()
    opened, request = initiate(i, "j", 0.0)
    i.robust = RobustConfig()
    settle(i, opened, replace(respond(j, request)[0], weight=0.02))
    assert [way(i.swarm_model()), way(i.x)] == pytest.approx([0.5, 0.5], abs=1e-3)


def test_the_estimate_counts_the_node_and_its_own_neighbours():
    i, j = pair()
    i.surroundings.degrees = lambda peer: (3, 9)
    i.surroundings.share_of_others = lambda peer, nodes: 1 - 1 / nodes
    exchange(i, j, "float32", 0.5)
    assert way(i.swarm_model()) == pytest.approx(0.75, abs=1e-3)


@pytest.mark.parametrize(("codec", "carried"), [("float32", 1), ("near", near.CARRIED)])
def test_the_rule_hears_which_share_of_the_model_was_mixed(codec, carried):
    (i, j), heard = pair(), []
    j.rule.on_flow = lambda pace, mixed_weight: heard.append(mixed_weight)
    exchange(i, j, codec, 0.2, span(SIZE, 0, SIZE // 4)[0])
    assert heard == pytest.approx([0.2 * carried / 4])


@pytest.mark.parametrize("ratio", [0.25, 3.0])
def test_a_first_flow_shows_both_ends_their_weighted_mean(ratio):
    (i, j), share = pair(), ratio / (1 + ratio)
    j.surroundings.mass_ratio = lambda peer: ratio
    i.surroundings.share_of_others = lambda peer, nodes: share
    j.surroundings.share_of_others = lambda peer, nodes: 1 - share
    exchange(i, j, "float32", 0.5)
    assert [way(one.swarm_model()) for one in (i, j)] == pytest.approx([share] * 2, abs=1e-3)


def test_own_steps_during_a_slow_exchange_are_not_taken_for_the_peers():
    i, j = pair()
    i.times.of("j").lag_cycles = 1.0
    opened, request = initiate(i, "j", 0.0)
    i.x[:] -= 3 * GAP
    settle(i, opened, respond(j, request)[0])
    assert way(i.swarm_model()) == pytest.approx(0.5, abs=1e-3)
