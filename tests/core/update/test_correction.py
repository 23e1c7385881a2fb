"""Drift correction against its formula, and what it must not learn from."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.parameters import CHUNK
from p2pfl.core.parameters.parts import BLOCK
from p2pfl.core.update import correction
from p2pfl.core.update.correction import DriftCorrection, Pace, pack_pace, unpack_pace
from p2pfl.core.update.stage import Factors, SwarmView
from p2pfl.core.wire.capabilities import ALL, Capability
from tests.core.world import gossip_state, make_request, normal, run_all

ETA = 0.1
STEPS = 5
SIZE = 2 * BLOCK + 7


def correcting(size=SIZE, beta=0.0):
    """A state that has mixed and trained for some cycles, with c = 0."""
    state = gossip_state(normal(size), beta=beta)
    state.mixes += 1
    state.cycle_steps = STEPS
    state.momentum.previous = state.x.copy()
    state.rule.correction = DriftCorrection(size, np.zeros(size, np.float32))
    for cycle in range(5):
        state.on_cycle(1.0, ETA, now=cycle - 4)
    return state


def train(state):
    run_all(state.apply(normal(state.x.size, 5), STEPS, ETA, state.lineage))


def expected(flow):
    return -correction.GAIN * flow / (ETA * STEPS)


def receive(state, flow, *, peers_pace, seq=0):
    request = make_request(state.x + 2 * flow, seq=seq)
    *_, mixing = state.on_request("aa", 1, request, newest_steps=0, now=0, peers_pace=peers_pace)
    run_all(mixing)


@pytest.mark.parametrize("beta", [0.0, 0.9])
def test_steps_turn_towards_where_mixing_moved_the_weights(beta):
    state = correcting(beta=beta)
    plain = gossip_state(state.x, beta=beta)
    plain.momentum.previous = state.x.copy()
    flow = 0.1 * normal(SIZE, 1)
    for one in (state, plain):
        receive(one, flow, peers_pace=STEPS)
        train(one)
    momentum = plain.drift() if beta else 0
    np.testing.assert_allclose(state.correction.term, expected(flow), atol=1e-6)
    np.testing.assert_allclose(state.drift(), expected(flow) + momentum, atol=1e-6)
    np.testing.assert_allclose(state.drift(), expected(flow), atol=1e-6, err_msg="no new mix")


def test_corrections_cancel_although_the_ends_mix_a_block_unequally_often():
    """Each end has had flows in one block in every cycle, and in the other in every third."""
    first = np.repeat(np.float32([0.01, 0.0]), BLOCK)
    second = first[::-1]
    learnt = []
    for sign, often, rarely in ((1, first, second), (-1, second, first)):
        state = correcting(2 * BLOCK)
        for cycle in range(1, 31):
            state.x += often if cycle % 3 else often + rarely
            train(state)
        state.correction.term[:] = 0
        state.x += sign * first
        train(state)
        learnt.append(state.correction.term[:BLOCK])
    assert np.all(learnt[0] < 0)
    np.testing.assert_allclose(learnt[0], -learnt[1], rtol=0.05)


def test_a_flow_with_a_peer_that_does_not_correct_is_left_out():
    state = correcting()
    flow = 0.1 * normal(SIZE, 1)
    receive(state, normal(SIZE, 2), peers_pace=0)
    receive(state, flow, peers_pace=STEPS, seq=1)
    train(state)
    np.testing.assert_allclose(state.correction.term, expected(flow), atol=1e-5)


def test_a_flow_that_lands_between_the_passes_of_an_update_is_counted_once():
    state = correcting(2 * CHUNK)
    flowed = np.zeros(2 * CHUNK, np.float32)
    for _ in state.apply(normal(2 * CHUNK, 5), STEPS, ETA, state.lineage):
        state.x += np.float32(0.01)
        flowed += np.float32(0.01)
    train(state)
    np.testing.assert_allclose(state.correction.term, expected(flowed), rtol=2 * correction.LEAK)


def test_a_jump_counts_as_twice_an_update():
    state = correcting()
    state.x += 1000
    train(state)
    limit = correction.JUMP * np.linalg.norm(normal(SIZE, 5))
    assert np.linalg.norm(state.correction.term) == pytest.approx(-expected(limit), rel=1e-4)


def test_blocks_that_no_longer_mix_forget_their_correction():
    state = correcting()
    state.correction.term[:] = 1
    for _ in range(60):
        state.x[:BLOCK] += np.float32(1e-4)
        train(state)
    assert state.correction.term[:BLOCK].min() > 0.3
    assert not state.correction.term[BLOCK:].any()


def test_a_correction_fades_after_a_restart_alone_without_the_previous_weights():
    state = gossip_state(normal(SIZE))
    state.rule.correction = DriftCorrection(SIZE, np.ones(SIZE, np.float32))
    for _ in range(60):
        train(state)
    assert not state.drift().any()


def test_a_node_offers_its_pace_only_while_it_trains_steadily():
    pace = Pace()
    offered = []
    for now in (1, 2, 3, 4, 50, 51, 52):
        pace.on_cycle(10, 1.0, now)
        offered.append(pace.steps_per_s(now))
    assert offered == [0, 0, 10, 10, 0, 0, 10]
    assert pace.steps_per_s(60) == 0
    pace.on_peer(1e30)
    assert pace.relative == pytest.approx(correction.PACE_MIN)


@pytest.mark.parametrize("claim", [math.nan, math.inf, -1.0])
def test_an_absurd_pace_is_no_offer(claim):
    assert unpack_pace(pack_pace(2.5)) == 2.5
    assert unpack_pace(pack_pace(claim)) == 0
    assert unpack_pace({"pace": b"x"}) == 0


def gain_among(state, nodes, seq=0):
    """The share of the full gain with which one flow is learnt."""
    state.correction.term[:] = 0
    state.correction.adjust(Factors(), SwarmView(None, dict.fromkeys(range(nodes - 1)), (), 0))
    flow = 0.1 * normal(SIZE, 1)
    receive(state, flow, peers_pace=STEPS, seq=seq)
    train(state)
    return np.linalg.norm(state.correction.term) / np.linalg.norm(expected(flow))


@pytest.mark.parametrize(("nodes", "share"), [(2, 1), (3, 1), (6, 0.5), (10, 0.3), (100, 0.3)])
def test_a_larger_swarm_learns_its_corrections_more_slowly(nodes, share):
    assert gain_among(correcting(), nodes) == pytest.approx(share, rel=1e-3)


@pytest.mark.parametrize(
    ("capabilities", "pace", "share"),
    [(ALL, STEPS, 0.5), (Capability.EXTENSIONS, 0, 0.5), (Capability.EXTENSIONS, STEPS, 1)],
)
def test_the_gain_matches_that_of_an_older_peer_until_it_is_gone(capabilities, pace, share):
    state = correcting()
    packet = SimpleNamespace(capabilities=capabilities, extensions=pack_pace(pace))
    state.correction.on_packet(packet, now=0)
    assert gain_among(state, 6) == pytest.approx(share, rel=1e-3)
    for _ in range(100):
        state.correction.adjust(Factors(), SwarmView(None, {}, (), 0))
    assert gain_among(state, 6, seq=1) == pytest.approx(0.5, rel=1e-3)
