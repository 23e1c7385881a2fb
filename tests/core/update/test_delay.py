"""Long round trips keep momentum on."""

import numpy as np
import pytest

from tests.core.world import gossip_state, run_all

CYCLE_S = 0.1


def delayed(cycles, **options):
    state = gossip_state(np.zeros(2), beta=0.9, **options)
    state.times.of("aa").whole.on_reply(cycles * CYCLE_S)
    state.on_cycle(CYCLE_S, 0.1, 0.0)
    return state


def cycles_with_momentum_after_a_flow(state):
    state.momentum.drift = np.ones(2, np.float32)
    state.mixes += 1
    used = 0
    for _ in range(40):
        run_all(state.apply(np.zeros(2, np.float32), 1, 0.1, state.lineage))
        used += state.drift() is not None
    return used


@pytest.mark.parametrize(("delay", "cycles"), [(0.1, 1), (1, 1), (3.5, 4), (1000, 25)])
def test_momentum_outlasts_a_flow_by_one_round_trip(delay, cycles):
    assert cycles_with_momentum_after_a_flow(delayed(delay)) == cycles


def test_the_delay_can_be_ignored():
    assert cycles_with_momentum_after_a_flow(delayed(9, fresh_cycles=10)) == 1
