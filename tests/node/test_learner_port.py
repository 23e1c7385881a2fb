"""What a node asks of its learner, and what it concludes from the learner's attributes."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.learning.simulated.quadratic import Quadratic
from tests.node.swarm import Swarm, virtual

GOAL = np.ones(3, np.float32)
MEMBERS_IN_0_2 = (
    "layout summary budget has_private samples evaluation_steps reload_every_s "
    "initial step evaluate state restore frozen reload"
)


@virtual
async def test_a_learner_of_0_2_that_inherits_nothing_still_trains(swarm: Swarm) -> None:
    inner = Quadratic(GOAL, np.zeros_like(GOAL), 0.05)
    learner = SimpleNamespace(**{name: getattr(inner, name) for name in MEMBERS_IN_0_2.split()})
    node = swarm.start("a1", learner)
    await asyncio.sleep(3)
    assert np.allclose(node.state.x, GOAL, atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("is_loop", [False, True])
@virtual
async def test_a_learner_that_never_evaluates_rests_unless_it_is_a_loop(
    swarm: Swarm, is_loop: bool
) -> None:
    learner = Quadratic(GOAL, np.zeros_like(GOAL), 0.05)
    learner.evaluation_steps = None
    learner.is_loop = is_loop
    node = swarm.start("a1", learner, train={"rest_s": 120, "cycle_min_s": 0.25})
    await asyncio.sleep(180)
    assert (node.rest.pause_s(node.clock()) == 0) == is_loop
