"""The length of a cycle, and what follows it."""

import asyncio
from dataclasses import dataclass, field, replace

import numpy as np
import pytest

from p2pfl.core.events import Cycle, Exchanged
from p2pfl.errors import LearnerError
from tests.node.swarm import FAST, Quadratic, targets, virtual


@dataclass
class Counting(Quadratic):
    asked: list[int] = field(default_factory=list)
    fails_at: int = -1

    def step(self, weights, steps, drift):
        self.asked.append(steps)
        if len(self.asked) == self.fails_at:
            raise LearnerError("loss is nan")
        return super().step(weights, steps, drift)


def start_two(swarm, **options):
    learners = [Counting(target) for target in targets(2)]
    options = {"train": FAST, "step_s": 0.001} | options
    node = swarm.start("a1", learners[0], **options)
    swarm.start("b2", learners[1], **options)
    return node, learners[0]


def initiated(swarm):
    return [one for one in swarm.memories["a1"].of(Exchanged) if one.role == "initiator"]


@virtual(latency_s=0.001)
async def test_an_exchange_follows_each_cycle(swarm):
    node, learner = start_two(swarm, stop={"cycles": 30})
    await asyncio.sleep(5)
    assert swarm.ended["a1"] == "30 cycles are done"
    assert learner.asked == [1] + [20] * 29
    assert node.state.own_steps == 1 + 29 * 20
    assert node.state.cycle_steps == 20
    assert node.state.cycle_s == pytest.approx(0.1, abs=0.005)
    assert [cycle.steps for cycle in swarm.memories["a1"].of(Cycle)] == [1] + [20] * 29
    gaps = np.diff([exchange.at for exchange in initiated(swarm)[-20:-2]])
    assert gaps == pytest.approx(0.1, abs=0.01)


@virtual(latency_s=0.001)
async def test_a_failed_cycle_counts_neither_itself_nor_its_steps(swarm):
    node, learner = start_two(swarm)
    await asyncio.sleep(1.02)
    cycles = node.progress.cycles
    steps = node.state.own_steps
    learner.fails_at = len(learner.asked) + 1
    await asyncio.sleep(0.1)
    assert len(learner.asked) == learner.fails_at
    assert (node.progress.cycles, node.state.own_steps) == (cycles, steps)
    await asyncio.sleep(1)
    assert node.progress.cycles > cycles
    assert node.state.cycle_steps == 20


@pytest.mark.parametrize(("queued_s", "steps"), [(0.0, 1), (0.39, 20)])
@virtual
async def test_waiting_for_the_processor_does_not_shorten_cycles(swarm, queued_s, steps):
    learner = Counting(targets(1)[0])
    node = swarm.start("a1", learner, step_s=0.4)
    node.trainer.queued_s = lambda: queued_s * len(learner.asked)
    await asyncio.sleep(5)
    assert learner.asked[-1] == steps


@virtual(latency_s=0.001)
async def test_a_learner_that_takes_whole_epochs_takes_one_a_cycle(swarm):
    node, learner = start_two(swarm)
    counted = learner.step
    learner.step = lambda *given: replace(counted(*given), steps=25)
    await asyncio.sleep(2)
    assert min(learner.asked) >= 1
    assert node.state.own_steps == 25 * node.progress.cycles
    assert node.state.cycle_steps == 25
