"""The pass over the base gives the same, however the cycle's vectors are held."""

import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.core.parameters import CHUNK
from p2pfl.core.update.base import Base, Movement
from p2pfl.gossip.rules.update.correction import DriftCorrection
from tests.core.world import gossip_state, normal, run_all


def learning(size, *, is_halved):
    state = gossip_state(normal(size), beta=0.8)
    state.rule.momentum.estimate.is_halved = is_halved
    state.rule.correction = DriftCorrection(size, is_halved=is_halved)
    run_all(state.rule.base.restart(state.x))
    return state


def cycle(state, delta):
    state.rule.correction.on_flow(1.0)
    state.mixes += 1
    run_all(state.apply(delta, 5, 0.1, state.lineage))


def test_sixteen_bits_and_a_base_that_follows_the_flows_learn_what_plain_vectors_do():
    size = CHUNK + 700
    plain, lean = (learning(size, is_halved=is_halved) for is_halved in (False, True))
    for seed in range(8):
        delta, early, late = (0.01 * normal(size, 3 * seed + n) for n in range(3))
        delta += np.copysign(0.001, delta)  # so that rounding decides no value to be `UNMOVED`
        early -= delta
        for state in (plain, lean):
            state.x[:] += early
            if state is lean:
                run_all(state.rule.base.restart(state.x))
            state.x[:] += late
        cycle(plain, delta)
        base = lean.rule.base.weights
        tensors = np.split(base + delta, [1, 1, 500, CHUNK - 1, CHUNK + 9])
        cycle(lean, Movement(tensors, base, list))
    np.testing.assert_allclose(lean.x, plain.x, atol=1e-5)
    for name, exact in plain.rule.saved(has_room=True, is_last=True).items():
        if isinstance(exact, np.ndarray):
            found = lean.rule.saved(has_room=True, is_last=True)[name]
            np.testing.assert_allclose(found, exact, atol=0.02 * np.abs(exact).max(), err_msg=name)
    assert plain.rule.correction.term.any()


def test_a_cycle_allocates_chunks_and_no_model():
    state = learning(16 * CHUNK, is_halved=True)
    delta = np.full(state.x.size, 0.01, np.float32)
    for _ in range(2):
        cycle(state, delta)
    tracemalloc.start()
    try:
        cycle(state, delta)
        assert tracemalloc.get_traced_memory()[1] < state.x.nbytes / 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("chunks_done", range(4))
def test_weights_that_are_replaced_during_the_pass_count_as_no_flow(chunks_done):
    state = learning(5 * CHUNK, is_halved=True)
    delta = np.ones(state.x.size, np.float32)
    cycle(state, delta)
    state.mixes += 1
    for done, _ in enumerate(state.apply(delta, 5, 0.1, state.lineage)):
        if done == chunks_done:
            state.take_over(np.zeros_like(delta), 1000)
    assert not state.x.any()
    assert state.rule.momentum.estimate.previous is None
    assert state.drift() is None


def test_all_flows_that_a_learner_has_followed_in_a_cycle_are_learnt():
    x, learnt = np.zeros(2, np.float32), []
    base = Base(x.copy())
    for flow in 1, 2:
        x += flow
        base.follow(x, slice(0, 2))
    x += 4
    learning = SimpleNamespace(learn=lambda at, flow, delta: learnt.extend(flow))
    list(base.add(x, np.zeros_like(x), learning))
    assert learnt == [7, 7]
