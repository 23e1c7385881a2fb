"""Two loops whose learning rates have decayed unequally."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.update.correction import GAIN, LEAK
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


def plain_lean():
    """Each site counts by the share of the way to its goal that a cycle of 20 steps covers."""
    anna, ben = (1 - (1 - rate) ** 20 for rate in (0.008, 0.002))
    return (anna - ben) / (anna + ben)


def lean(divisor):
    """Where levels of 0.8 and 0.2 settle, once the correction leaks as much as it learns."""
    high, low = (level / (1 + GAIN / LEAK * level / divisor) for level in (0.8, 0.2))
    return (high - low) / (high + low)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "expected"),
    [({}, lean(0.8)), ({"share_schedule": False}, lean(1)), ({"momentum": 0}, plain_lean())],
)
@virtual
async def test_the_correction_makes_up_for_most_of_a_lower_level(swarm, train, expected):
    train = {"cycle_min_s": 0.1, **train}
    anna = swarm.start("a1", Decayed(1.0, 0.008), train=train)
    ben = swarm.start("b2", Decayed(-1.0, 0.002), train=train)
    await asyncio.sleep(10)
    assert (anna.state.x + ben.state.x) / 2 == pytest.approx(expected, abs=0.015)


@virtual
async def test_peers_know_that_a_site_is_idle_until_its_rate_returns(swarm):
    learner = Decayed(-1.0, 0.0)
    anna = swarm.start("a1", Decayed(1.0, 0.01), train={"cycle_min_s": 0.1})
    ben = swarm.start("b2", learner, train={"cycle_min_s": 0.1})
    await asyncio.sleep(2)
    assert list(anna.state.rule.schedule.idle_peers) == [ben.id]
    assert not ben.state.rule.schedule.idle_peers
    learner.learning_rate = 0.01
    await asyncio.sleep(1)
    assert not anna.state.rule.schedule.idle_peers
