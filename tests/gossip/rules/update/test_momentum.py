"""Quasi-global momentum against a naive implementation of PROTOCOL section 3.

Lin et al., ICML 2021, arXiv:2102.04761, algorithm 1.
"""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.gossip.rules.update.momentum import (
    FRESH_RATE,
    MEMORY_STEPS,
    UNMIXED_CYCLES,
    UNMOVED,
    QuasiGlobalMomentum,
)
from tests.core.world import gossip_state, make_request, run_all

ETA = 0.05
TARGET = np.array([3.0, -1.0, 0.5, 8.0])


class Reference:
    """Section 3, one coordinate and one step at a time, in float64."""

    def __init__(self, x: np.ndarray, beta: float) -> None:
        self.update_norm = 0.0
        self.x = [float(v) for v in x]
        self.m = [0.0] * len(self.x)
        self.x_previous: list[float] | None = None
        self.beta = beta

    def cycle(self, steps: int) -> None:
        s = list(self.x)
        z = list(s)
        b = self.beta
        for _ in range(steps):
            for k in range(len(z)):
                z[k] -= ETA * (b * self.m[k] + (z[k] - TARGET[k]))
        for k in range(len(z)):
            self.x[k] += z[k] - s[k]
        own = sum((a - c) ** 2 for a, c in zip(z, s, strict=True)) ** 0.5
        by_user = [(z[k] - s[k]) / (ETA * steps) + b * self.m[k] for k in range(len(z))]
        if b and self.x_previous is not None:
            self.update_norm = own if self.update_norm == 0 else 0.8 * self.update_norm + 0.2 * own
            pairs = zip(self.x_previous, self.x, strict=True)
            far = sum((a - c) ** 2 for a, c in pairs) ** 0.5
            shortened = min(1.0, 2 * self.update_norm / far) if far else 1.0
            for k in range(len(z)):
                moved = shortened * (self.x_previous[k] - self.x[k]) / (ETA * steps)
                self.m[k] = self.beta * self.m[k] + (1 - self.beta) * moved
        for k in range(len(z)):
            if abs(by_user[k]) < UNMOVED * abs(self.beta * self.m[k]):
                self.m[k] = 0.0
        self.x_previous = list(self.x)


def local_steps(x: np.ndarray, steps: int, drift: np.ndarray | None) -> np.ndarray:
    """What a learner does: the delta of K steps on a quadratic, float32."""
    z = x.copy()
    for _ in range(steps):
        z -= np.float32(ETA) * (z - TARGET.astype(np.float32))
        if drift is not None:
            z -= np.float32(ETA) * drift
    return z - x


@pytest.mark.extended
@given(
    st.floats(0.05, 0.95),
    st.lists(st.tuples(st.integers(1, 8), st.booleans()), min_size=1, max_size=UNMIXED_CYCLES - 1),
)
def test_momentum_is_section_3_step_by_step(beta, cycles):
    state = gossip_state(np.ones(4), beta=beta)
    reference = Reference(state.x, beta)
    state.mixes += 1  # momentum begins with the first exchange
    run_all(state.apply(np.zeros(4, np.float32), 1, ETA, state.lineage))
    reference.x_previous = list(reference.x)
    for steps, mixed in cycles:
        if mixed:
            flow = np.array([0.5, -0.25, 0.125, 1.0], np.float32)
            state.x[:] += flow
            state.mixes += 1
            reference.x = [a + float(f) for a, f in zip(reference.x, flow, strict=True)]
        delta = local_steps(state.x, steps, state.drift())
        run_all(state.apply(delta, steps, ETA, state.lineage))
        reference.cycle(steps)
        assert np.allclose(state.x, reference.x, rtol=1e-3, atol=1e-4)
        if state.rule.momentum.estimate.drift is not None:
            assert np.allclose(
                state.rule.momentum.estimate.drift,
                beta * np.array(reference.m),
                rtol=1e-2,
                atol=1e-3,
            )


def test_momentum_carries_on_in_the_direction_the_swarm_moved():
    momentum = QuasiGlobalMomentum(0.5)
    x = np.zeros(3, np.float32)
    run_all(momentum.learn(x, 0.1, 2, mixed=True))
    assert momentum.gated(True) is None, "one point is no movement"
    x -= np.float32(0.4)
    run_all(momentum.learn(x, 0.1, 2, mixed=True))
    drift = momentum.gated(True)
    assert drift is not None
    # beta m = 0.5 x 0.5 x 0.4 / (0.1 x 2)
    assert np.allclose(drift, 0.5)


def with_drift(beta: float, values: list[float]) -> QuasiGlobalMomentum:
    drift = np.array(values, np.float32)
    return QuasiGlobalMomentum(beta, drift=drift, previous=np.zeros_like(drift))


def test_without_an_exchange_momentum_is_neither_applied_nor_updated():
    momentum = with_drift(0.5, [1, 1])
    assert momentum.gated(False) is None
    run_all(momentum.learn(np.full(2, 7, np.float32), 0.1, 1, mixed=False))
    assert np.array_equal(momentum.drift, np.ones(2)), "local movement alone teaches nothing"
    assert np.array_equal(momentum.previous, np.full(2, 7)), (
        "and is not taken for the swarm's later"
    )


def test_a_node_that_is_cut_off_returns_to_its_own_learning_rate():
    state = gossip_state(np.zeros(2), beta=0.9)

    def speeds(cycles):
        for _ in range(cycles):
            push = state.drift()
            step = np.ones(2, np.float32) + (0 if push is None else push)
            run_all(state.apply(-step, 1, 1.0, state.lineage))
            yield step[0]

    assert set(speeds(5)) == {1}
    state.mixes += 1
    assert list(speeds(UNMIXED_CYCLES))[-1] > 2
    assert set(speeds(5)) == {1}
    state.mixes += 1
    assert next(speeds(1)) > 2


def test_a_zero_learning_rate_leaves_momentum_unchanged():
    momentum = with_drift(0.9, [1, 1])
    run_all(momentum.learn(np.ones(2, np.float32), 0.0, 5, mixed=True))
    assert np.array_equal(momentum.drift, np.ones(2))
    assert np.array_equal(momentum.previous, np.ones(2))


def test_the_drift_given_to_a_worker_is_read_only_and_survives_a_reset():
    momentum = with_drift(0.9, [0, 1, 2])
    given_away = momentum.gated(True)
    assert given_away is not None
    with pytest.raises(ValueError, match="read-only"):
        given_away[0] = 1
    momentum.reset()
    assert momentum.gated(True) is None
    for _ in range(3):
        run_all(momentum.learn(np.ones(3, np.float32), 0.1, 1, mixed=True))
    assert np.array_equal(given_away, [0, 1, 2])


def test_a_jump_enters_momentum_clipped_to_twice_the_update_norm() -> None:
    """The jump after an absence must not turn into momentum."""
    momentum, x = QuasiGlobalMomentum(0.9), np.zeros(4, np.float32)
    run_all(momentum.learn(x, 0.1, 1, mixed=True, update_norm=0.5))
    x += np.float32(100)
    run_all(momentum.learn(x, 0.1, 1, mixed=True, update_norm=0.5))
    assert momentum.drift is not None
    assert np.linalg.norm(momentum.drift) == pytest.approx(0.9 * 0.1 * 2 * 0.5 / 0.1, rel=1e-5)


@pytest.mark.parametrize(
    ("beta", "freshness", "rate"),
    [(0.9, 0.1, 0.1), (0.9, 0.6, 0.6 * FRESH_RATE), (0.9, 4, FRESH_RATE), (0.2, 4, 0.8)],
)
def test_momentum_learns_faster_in_a_fresh_model(beta, freshness, rate):
    x = np.zeros(3, np.float32)
    momentum = QuasiGlobalMomentum(beta, drift=x + beta, previous=x + 3)
    momentum.freshness = freshness
    run_all(momentum.learn(x, 1.0, 1, mixed=True))
    assert momentum.drift / beta == pytest.approx(1 + rate * (3 - 1))


@pytest.mark.parametrize("flows", [0, 1, 2])
def test_freshness_is_the_weight_mixed_in_for_each_update(flows):
    state = gossip_state(np.zeros(4, np.float32), beta=0.9)
    for cycle in range(40):
        for flow in range(flows):
            request = make_request(state.x + 1, seq=2 * cycle + flow, age=state.age)
            run_all(state.on_request("aa", 1, request, newest_steps=0, now=0)[-1])
        run_all(state.apply(np.ones(4, np.float32), 1, ETA, state.lineage))
    assert state.rule.momentum.estimate.freshness == pytest.approx(0.5 * flows, abs=0.01)


@pytest.mark.parametrize("steps", [1, 2])
def test_momentum_spans_as_many_steps_however_short_the_cycles(steps):
    state = gossip_state(np.zeros(4), beta=0.8)
    state.rule.momentum.estimate.freshness, state.cycle_steps = 4, steps
    state.on_cycle(1.0, ETA, now=0)
    assert steps / state.rule.momentum.estimate.rate == pytest.approx(MEMORY_STEPS)
