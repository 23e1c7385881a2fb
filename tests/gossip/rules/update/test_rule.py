"""What the rule passes on to its stages."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.wire.messages import Packet
from p2pfl.gossip.rules.update.correction import GAIN, LEAK, DriftCorrection
from p2pfl.gossip.rules.update.momentum import MEMORY_STEPS
from tests.core.world import gossip_state, make_request, run_all

ONES = np.ones(4, np.float32)


def correcting(term):
    """A state after one cycle, from which it measures flows."""
    state = gossip_state(0 * ONES)
    state.rule.on_update(1, 1.0)
    state.rule.correction = DriftCorrection(ONES.size, term * ONES)
    run_all(state.apply(ONES, 1, 1.0, state.lineage))
    return state


@pytest.mark.parametrize("share", [1, 0.25])
def test_the_correction_is_in_units_of_the_steps_whatever_share_is_applied(share):
    state = correcting(0)
    state.x[:] -= share  # a flow undoes the update
    state.rule.on_flow(10.0, 0.5)
    run_all(state.apply(share * ONES, 1, 1.0, state.lineage, share))
    assert state.rule.correction.term == pytest.approx(GAIN * (1 - LEAK))


@pytest.mark.parametrize(("pushed", "own_step"), [(0.0, 0.25), (0.5, 0.75)])
def test_the_users_steps_are_told_from_as_much_push_as_the_learner_has_applied(pushed, own_step):
    state = correcting(1)
    state.drift()
    state.rule.on_update(1, 1.0, pushed)
    run_all(state.apply(0.25 * ONES, 1, 1.0, state.lineage))
    assert state.rule.correction.term == pytest.approx(own_step), "which bounds the correction"


@pytest.mark.parametrize(("now", "learns"), [(0.0, True), (100.0, False)])
def test_a_node_that_has_paused_learns_no_correction_as_its_peer_does_not(now, learns):
    state = correcting(0)
    state.on_cycle(0.1, 1.0, 0.0)
    request = make_request(0 * ONES)
    run_all(state.on_request("aa", 1, request, newest_steps=0, now=now, peers_pace=10.0)[2])
    run_all(state.apply(ONES, 1, 1.0, state.lineage))
    assert state.rule.correction.term.any() == learns


def test_the_momentum_of_a_slow_node_spans_the_steps_of_its_faster_peers():
    state = gossip_state(ONES, beta=0.5)
    request = replace(make_request(ONES), cycle_steps=6)
    state.rule.on_packet(Packet("swarm", "layout", "aa", "aa:1", 1, request), 0.0)
    state.on_cycle(0.1, 1.0, 0.0)
    assert state.rule.momentum.estimate.rate == pytest.approx(6 / MEMORY_STEPS)
