"""Two loops whose learning rates have decayed unequally."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.update.schedule import SharedSchedule
from tests.node.swarm import Quadratic, virtual


class Decayed(Quadratic):
    """Its learning rate has fallen from 0.01."""

    def __init__(self, target, learning_rate):
        super().__init__(np.full(4, target, np.float32), learning_rate)
        self.schedule = SharedSchedule(0.01)

    def step(self, weights, steps, drift):
        self.schedule.on_steps(steps, self.learning_rate)
        self.schedule.on_update()
        return super().step(weights, steps, drift)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "expected"),
    [
        ({}, 0.0),
        ({"momentum": 0, "share_schedule": True}, 0.0),
        ({"share_schedule": False}, 0.6),
        ({"momentum": 0}, 0.6),
    ],
)
@virtual
async def test_both_sites_count_alike_unless_that_is_switched_off(swarm, train, expected):
    train = {"cycle_min_s": 0.1, **train}
    anna = swarm.start("a1", Decayed(1.0, 0.008), train=train)
    ben = swarm.start("b2", Decayed(-1.0, 0.002), train=train)
    await asyncio.sleep(10)
    assert (anna.state.x + ben.state.x) / 2 == pytest.approx(expected, abs=0.1)
