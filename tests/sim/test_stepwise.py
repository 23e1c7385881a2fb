"""A simulated cycle gives the update that a device's learner gives with the same cues."""

import asyncio
import itertools
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from p2pfl.core.update.base import Base
from p2pfl.learning.task import build_learner, find_task
from p2pfl.sim.loop import run
from p2pfl.sim.stepwise import take_steps
from p2pfl.testing import Swarm

torch = pytest.importorskip("torch")


def cycle():
    """A learner, its first weights, and what happens during each step: two flows and a call."""
    task = replace(
        find_task("digits"),
        epochs=1,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8),
    )
    learner = build_learner(task, swarm="cues", seed=0)
    learner.plan.position = lambda taken: taken
    x, start, numbers = learner.initial(), Base(), itertools.count(1)
    start.weights = x.copy()
    learner.cues.follow = partial(start.follow, x)

    def during_step():
        number = next(numbers)
        learner.cues.is_called = number >= 7
        if number in (2, 5):
            x[:] *= 0.5
            learner.cues.on_flow(b"")

    return learner, start.weights, during_step


def test_flows_and_calls_have_the_effect_that_they_have_on_a_device():
    real, weights, real.cues.between_steps = cycle()
    momentum = np.full_like(weights, 0.01)
    expected = real.step(weights, 10, momentum)
    learner, weights, during_step = cycle()

    async def simulated():
        loop = asyncio.get_running_loop()
        for step in range(10):
            loop.call_at(step + 0.5, during_step)
        steps = partial(learner.step, momentum=momentum)
        return await take_steps(steps, learner, weights, 10, 1.0), loop.time()

    found, seconds = run(simulated())
    assert found.steps == expected.steps == seconds == 7
    np.testing.assert_allclose(found.delta, expected.delta, atol=1e-6)
    for name in ("loss", "learning_rate", "pushed"):
        assert getattr(found, name) == pytest.approx(getattr(expected, name))


@pytest.mark.slow
def test_in_a_small_scenario_a_call_stands_in_for_an_exchange():
    def exchanges_per_cycle(task):
        nodes = Swarm(task, nodes=2)
        nodes.run(2)
        return sum(nodes.trace.outcomes.values()) / nodes.trace.cycles[-1].sum()

    assert exchanges_per_cycle("digits") < 0.8 < exchanges_per_cycle("digits-numpy")
