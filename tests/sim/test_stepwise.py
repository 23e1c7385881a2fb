"""A simulated cycle gives the update that a device's learner gives with the same cues."""

import asyncio
import itertools
from contextlib import closing
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from p2pfl.core.parameters import read_only
from p2pfl.core.update.base import Base
from p2pfl.learning.simulated.batched import BatchedLearner, BatchedTrainer
from p2pfl.learning.task import build_learner, find_task
from p2pfl.sim.host import Device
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

    return learner, read_only(start.weights), during_step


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
        return await take_steps(steps, learner, weights, 10, 1.0, 0.0), loop.time()

    found, seconds = run(simulated())
    assert found.steps == expected.steps == seconds == 7
    np.testing.assert_allclose(found.delta, expected.delta, atol=1e-6)
    for name in ("loss", "learning_rate", "pushed"):
        assert getattr(found, name) == pytest.approx(getattr(expected, name))


@pytest.mark.extended
@pytest.mark.parametrize("task", ["digits", "digits-numpy"])
def test_in_a_scenario_a_call_stands_in_for_an_exchange(task):
    nodes = Swarm(task, nodes=2)
    nodes.run(2)
    assert sum(nodes.trace.outcomes.values()) / nodes.trace.cycles[-1].sum() < 0.8


def test_the_textbook_baseline_has_an_exchange_after_every_step():
    nodes = Swarm("digits-numpy", nodes=2, node={"preset": "ad-psgd"}, network={"latency_s": 0})
    nodes.run(0.3)
    assert sum(nodes.trace.outcomes.values()) / nodes.trace.cycles[-1].sum() > 0.95


def cued(learner, flows, call):
    """Returns its first weights, and what happens during each step; a flow halves the weights."""
    x, start, numbers = learner.initial(), Base(), itertools.count(1)
    start.weights = x.copy()
    learner.cues.follow = partial(start.follow, x)

    def during_step():
        number = next(numbers)
        learner.cues.is_called = number >= call
        if number in flows:
            x[:] *= 0.5
            learner.cues.on_flow(b"")

    return read_only(start.weights), during_step


@pytest.mark.parametrize("name", ["digits-numpy", pytest.param("digits", marks=pytest.mark.slow)])
def test_batched_cycles_give_the_updates_of_devices_with_the_same_cues(name):
    # the time of a step, the steps that a flow follows, and the one that a call ends
    nodes = [(1.0, (2, 5), 7), (1.0, (), 99), (0.3, (1, 2, 9), 99), (2.7, (3,), 3), (0.7, (1,), 1)]
    trainer = BatchedTrainer(find_task(name), swarm="cues", nodes=len(nodes))
    rows, momentum = np.arange(200), np.full(trainer.layout.size, 0.01, np.float32)

    def job(learner, weights, steps, momentum):
        return learner.step(weights, steps, momentum), 0.0

    async def batched(seed, step_s, flows, call):
        learner, loop = trainer.learner(seed=seed, rows=rows), asyncio.get_running_loop()
        assert isinstance(learner, BatchedLearner)
        weights, during_step = cued(learner, flows, call)
        for step in range(10):
            loop.call_at((step + 0.5) * step_s, during_step)
        device = Device(learner, step_s, 0.0, np.random.default_rng(0))
        return (await device(job, learner, weights, 10, momentum))[0], loop.time()

    async def simulated():
        return await asyncio.gather(*(batched(seed, *node) for seed, node in enumerate(nodes)))

    with closing(trainer):
        found = run(simulated())
    for seed, ((update, seconds), (step_s, flows, call)) in enumerate(
        zip(found, nodes, strict=True)
    ):
        real = trainer.alone(rows, seed)
        weights, real.cues.between_steps = cued(real, flows, call)
        expected = real.step(weights, 10, momentum)
        assert update.steps == expected.steps == min(call, 10) == round(seconds / step_s)
        np.testing.assert_allclose(update.delta, expected.delta, atol=1e-5)
        assert update.loss == pytest.approx(expected.loss, rel=1e-4)
