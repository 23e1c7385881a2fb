"""What the trainer does when its learner fails, when it pauses, and at its end."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.events import Fault
from p2pfl.errors import TaskError
from tests.node.sites import Private
from tests.node.swarm import TARGET, Quadratic, virtual


@pytest.mark.parametrize(
    ("delta", "text"), [(TARGET[:1], "has shape (1,)"), (TARGET * np.nan, "not finite")]
)
@virtual
async def test_a_bad_update_changes_nothing_and_is_retried_ever_more_slowly(swarm, delta, text):
    class Wrong(Quadratic):
        def step(self, *arguments):
            return replace(super().step(*arguments), delta=delta)

    node = swarm.start("a1", Wrong(TARGET), train={"backoff_max_s": 4.0})
    await asyncio.sleep(20)
    faults = swarm.memories["a1"].of(Fault)
    assert text in faults[0].detail
    assert (node.progress.cycles, node.state.age, node.state.x.any()) == (0, 0, False)
    assert np.diff([one.at for one in faults])[2:7] == pytest.approx([0.8, 1.6, 3.2, 4, 4], abs=0.1)


@virtual
async def test_failures_with_good_steps_between_them_roll_nothing_back(swarm):
    class EveryOther(Quadratic):
        def step(self, *arguments):
            self.broken = not self.broken
            return super().step(*arguments)

    swarm.start("a1", EveryOther(TARGET))
    await asyncio.sleep(6)
    assert swarm.details("a1", "training")[:5] == 5 * ["loss is nan; the update was dropped"]


def fail(*_):
    raise TaskError("row of Anna")


@pytest.mark.parametrize(("method", "kind"), [("evaluate", "evaluation"), ("reload", "data")])
@virtual
async def test_a_fault_that_returns_is_reported_again(swarm, method, kind):
    learner = Quadratic(TARGET)
    learner.reload_every_s = 1.0
    swarm.start("a1", learner, train={"evaluate_every_s": 1.0})
    for outcome in (fail, getattr(learner, method), fail):
        setattr(learner, method, outcome)
        await asyncio.sleep(4)
    assert len(swarm.details("a1", kind)) == 2


@virtual
async def test_a_private_node_keeps_a_faults_text_out_of_its_journal(swarm, caplog):
    privacy = {"epsilon": 1.0, "steps": 100}
    learner = Private(privacy)
    learner.evaluate = fail
    swarm.start("a1", learner, privacy=privacy)
    await asyncio.sleep(3)
    assert "Anna" in caplog.text
    assert "Anna" not in repr(swarm.memories["a1"].events)


@virtual
async def test_a_halted_node_takes_no_steps_and_still_starts_exchanges(swarm):
    a1, _ = swarm.start_all(2, Quadratic(TARGET))
    await asyncio.sleep(2)
    a1.trainer.is_halted = lambda: True
    await asyncio.sleep(1)
    steps, flows = a1.state.own_steps, a1.recorder.counters.initiator["flow"]
    await asyncio.sleep(5)
    assert a1.state.own_steps == steps
    assert a1.recorder.counters.initiator["flow"] > flows


@virtual
async def test_the_last_cycle_is_evaluated_before_its_turn(swarm):
    node = swarm.start("a1", Quadratic(TARGET), stop={"cycles": 3})
    await asyncio.sleep(5)
    assert node.progress.evaluation.age == node.state.age > 1


@virtual
async def test_a_pause_does_not_count_as_a_slow_cycle(swarm):
    node = swarm.start("a1", Quadratic(TARGET))
    await asyncio.sleep(10)
    usual_s, cycles = node.state.cycle_s, node.progress.cycles
    node.rest.pause_s = lambda _: 5.0
    await asyncio.sleep(30)
    assert 4 <= node.progress.cycles - cycles <= 7
    assert node.state.cycle_s == pytest.approx(usual_s, rel=0.1)
