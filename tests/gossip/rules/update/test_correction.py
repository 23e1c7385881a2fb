"""Drift correction against its formula, and what it must not learn from."""

import math

import numpy as np
import pytest

from p2pfl.core.parameters import CHUNK
from p2pfl.core.parameters.parts import BLOCK
from p2pfl.core.update.base import Base
from p2pfl.core.update.stage import Factors, SwarmView
from p2pfl.gossip.rules.update import correction
from p2pfl.gossip.rules.update.correction import DriftCorrection, Speed, pack_pace, unpack_pace
from tests.core.world import gossip_state, make_request, normal, run_all

ETA = 0.1
STEPS = 5
SIZE = 2 * BLOCK + 7
FLOW = 0.1 * normal(SIZE, 1)


def correcting(size=SIZE, beta=0.0):
    """A state that has mixed and trained for some cycles, with c = 0."""
    state = gossip_state(normal(size), beta=beta)
    state.mixes += 1
    state.cycle_steps = STEPS
    state.rule.momentum.estimate.base = Base(state.x.copy())
    state.rule.correction = DriftCorrection(size, np.zeros(size, np.float32))
    for cycle in range(5):
        state.on_cycle(1.0, ETA, now=cycle - 4)
    return state


def train(state, own=None):
    """A cycle whose steps go against `FLOW`, unless they move the weights by `own`."""
    delta = -10 * FLOW if own is None else own
    if (drift := state.drift()) is not None:
        delta = delta - ETA * STEPS * drift[:]
    run_all(state.apply(delta, STEPS, ETA, state.lineage))


def expected(flow, rate=1.0):
    return -rate * correction.GAIN * flow / (ETA * STEPS) * (1 - rate * correction.LEAK)


def receive(state, flow, *, peers_pace, seq=0):
    request = make_request(state.x + 2 * flow, seq=seq)
    *_, mixing = state.on_request("aa", 1, request, newest_steps=0, now=0, peers_pace=peers_pace)
    run_all(mixing)


@pytest.mark.parametrize("beta", [0.0, 0.9])
def test_steps_turn_towards_where_mixing_moved_the_weights(beta):
    state = correcting(beta=beta)
    plain = gossip_state(state.x, beta=beta)
    plain.rule.momentum.estimate.base = Base(state.x.copy())
    flow = FLOW
    for one in (state, plain):
        receive(one, flow, peers_pace=STEPS)
        train(one)
        one.mixes += 1
    momentum = plain.drift() if beta else 0
    np.testing.assert_allclose(state.rule.correction.term, expected(flow), atol=1e-6)
    np.testing.assert_allclose(state.drift(), expected(flow) + momentum, atol=1e-6)
    state.rule.momentum.ignore_mixes(state.mixes)
    np.testing.assert_allclose(state.drift(), expected(flow), atol=1e-6, err_msg="no new mix")


def test_the_corrections_of_two_ends_that_pull_apart_cancel():
    ends = {1: correcting(), -1: correcting()}
    for seq in range(5):
        for sign, state in ends.items():
            receive(state, sign * FLOW, peers_pace=STEPS, seq=seq)
            train(state, -sign * (10 + sign) * FLOW)
    assert np.linalg.norm(ends[1].rule.correction.term) > 4 * np.linalg.norm(expected(FLOW))
    np.testing.assert_allclose(
        ends[1].rule.correction.term, -ends[-1].rule.correction.term, atol=1e-5
    )


def test_a_cycle_with_a_peer_that_does_not_correct_teaches_nothing():
    state = correcting()
    receive(state, FLOW, peers_pace=0)
    receive(state, FLOW, peers_pace=STEPS, seq=1)
    train(state)
    assert not state.rule.correction.term.any()
    receive(state, FLOW, peers_pace=STEPS, seq=2)
    train(state)
    np.testing.assert_allclose(state.rule.correction.term, expected(FLOW), atol=1e-5)


def test_a_flow_that_lands_between_the_chunks_of_an_update_is_counted_once():
    state = correcting(2 * CHUNK)
    flowed = np.zeros(2 * CHUNK, np.float32)
    own = flowed - 1
    state.rule.correction.on_flow(STEPS)
    for _ in state.apply(own, STEPS, ETA, state.lineage):
        state.x[:] += np.float32(0.01)
        flowed += np.float32(0.01)
    assert flowed.all()
    state.rule.correction.on_flow(STEPS)
    train(state, own)
    np.testing.assert_allclose(
        state.rule.correction.term, expected(flowed), rtol=2 * correction.LEAK
    )


def test_a_jump_makes_it_take_back_the_steps_and_no_more():
    state = correcting()
    state.x[:] += 1e4 * FLOW
    state.rule.correction.on_flow(STEPS)
    train(state, -FLOW)
    np.testing.assert_allclose(ETA * STEPS * state.rule.correction.term, -FLOW, atol=1e-5)


def under_random_flows(seed, beta, is_halved, trained, nodes=2):
    """Yield the state and u after each cycle; steps and flows have very unequal sizes."""
    rng = np.random.default_rng(seed)
    state = correcting(beta=beta)
    state.rule.momentum.estimate.is_halved = is_halved
    state.rule.correction = DriftCorrection(SIZE, is_halved=is_halved)
    state.rule.correction.adjust(Factors(), SwarmView(dict.fromkeys(range(nodes - 1))))
    for cycle in range(30):
        own, flow = (rng.normal(size=(2, SIZE)) + np.array([[1], [-1]])) * 10 ** rng.uniform(
            -1, 1, (2, 1)
        )
        own = (own * trained(cycle) * rng.choice([1, 1, 1, -1])).astype(np.float32)
        if not cycle or rng.random() < 0.8:
            state.x[:] += flow * rng.choice([1, 1, 100])
            state.mixes += 1
            state.rule.correction.on_flow(STEPS)
        train(state, own)
        yield state, own / (ETA * STEPS)


def block_norms(values):
    return np.sqrt(np.add.reduceat(values.astype(float) ** 2, range(0, SIZE, BLOCK)))


@pytest.mark.parametrize("is_halved", [False, True])
@pytest.mark.parametrize("beta", [0.0, 0.9])
@pytest.mark.parametrize("seed", range(5))
def test_neither_the_correction_nor_a_corrected_step_is_longer_than_the_step(seed, beta, is_halved):
    shares, left = [], []
    for state, u in under_random_flows(seed, beta, is_halved, lambda _: 1, nodes=3):
        shares.append(block_norms(state.rule.correction.term[:]) / block_norms(u))
        left.append(block_norms(u - state.rule.correction.term[:]) / block_norms(u))
    assert np.max([shares, left]) <= 1 + (2**-8 if is_halved else 1e-6), "up to the rounding of c"
    assert np.min(left) < 0.9, "it does correct"


@pytest.mark.parametrize("is_halved", [False, True])
@pytest.mark.parametrize("beta", [0.0, 0.9])
@pytest.mark.parametrize("seed", range(5))
def test_in_a_pair_it_lengthens_the_steps_in_no_block(seed, beta, is_halved):
    left = [
        block_norms(u - state.rule.correction.term[:]) / block_norms(u)
        for state, u in under_random_flows(seed, beta, is_halved, lambda _: 1)
    ]
    assert np.max(left) <= 1 + 1e-6
    assert np.min(left) < 0.9, "it does correct"


@pytest.mark.parametrize("is_halved", [False, True])
@pytest.mark.parametrize("beta", [0.0, 0.9])
@pytest.mark.parametrize("frozen_from", [0, 10])
def test_values_that_the_users_steps_leave_alone_get_no_drift(frozen_from, beta, is_halved):
    is_frozen = np.arange(SIZE) % 3 == 0
    cycles = under_random_flows(0, beta, is_halved, lambda n: ~is_frozen | (n < frozen_from))
    drifts = np.array(
        [
            (state.rule.momentum.estimate.drift if beta else state.rule.correction.term)[:].copy()
            for state, _ in cycles
        ]
    )
    assert not drifts[frozen_from:, is_frozen].any()
    assert drifts[frozen_from:, ~is_frozen].any()


def test_without_flows_a_correction_leaks_away():
    state = correcting()
    state.rule.correction.term[:] = -FLOW
    for _ in range(60):
        train(state)
    np.testing.assert_allclose(state.drift(), -FLOW * (1 - correction.LEAK) ** 60, rtol=1e-4)


def test_a_correction_leaks_after_a_restart_alone_without_the_previous_weights():
    state = gossip_state(normal(SIZE))
    state.rule.correction = DriftCorrection(SIZE, np.ones(SIZE, np.float32))
    for _ in range(60):
        train(state, np.ones(SIZE, np.float32))
    assert state.drift() == pytest.approx((1 - correction.LEAK) ** 59, rel=1e-4)


def test_a_node_offers_its_pace_only_while_it_trains():
    pace = Speed()
    assert pace.steps_per_s(0) == 0
    offered = []
    for now in (1, 2, 3, 4, 50, 51, 52):
        pace.on_cycle(10, 1.0, now)
        offered.append(pace.steps_per_s(now))
    assert offered == [10] * 7
    assert pace.steps_per_s(60) == 0
    pace.on_peer(1e30)
    assert pace.relative == pytest.approx(correction.PACE_MIN)


def test_the_offer_lasts_from_the_first_cycle_of_one_step_to_the_second():
    pace = Speed()
    pace.on_cycle(1, 0.005, now=0)
    assert pace.steps_per_s(0.2) == 200


@pytest.mark.parametrize("claim", [math.nan, math.inf, -1.0])
def test_an_absurd_pace_is_no_offer(claim):
    assert unpack_pace(pack_pace(2.5)) == 2.5
    assert unpack_pace(pack_pace(claim)) == 0
    assert unpack_pace({"pace": b"x"}) == 0


@pytest.mark.parametrize(("nodes", "share"), [(2, 1), (3, 1), (6, 0.5), (10, 0.3), (100, 0.3)])
def test_a_larger_swarm_learns_its_corrections_more_slowly(nodes, share):
    state = correcting()
    state.rule.correction.adjust(Factors(), SwarmView(dict.fromkeys(range(nodes - 1))))
    receive(state, FLOW, peers_pace=STEPS)
    train(state)
    np.testing.assert_allclose(state.rule.correction.term, expected(FLOW, share), atol=1e-6)
