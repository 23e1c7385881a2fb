"""Two loops whose learning rates have decayed unequally."""

import asyncio
import itertools

import numpy as np
import pytest

from p2pfl.build.options import config_from_options
from p2pfl.core.update.schedule import SharedSchedule
from p2pfl.gossip.rules.update.correction import GAIN, LEAK
from tests.docs.recording import Configured
from tests.docs.test_sent import TASK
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
    [
        ({}, lean(0.8)),
        ({"share_schedule": False}, lean(1)),
        ({"momentum": 0, "drift_correction": False}, plain_lean()),
    ],
)
@virtual
async def test_the_correction_makes_up_for_most_of_a_lower_level(swarm, train, expected):
    train = {"cycle_min_s": 0.1, "drift_correction": True, **train}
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


class Scheduled(Quadratic):
    """States its rates in its updates, as a task does; `rate_of` gets the number of the cycle."""

    def __init__(self, rate_of, optimizer_name=""):
        super().__init__(np.ones(4, np.float32), rate_of(0))
        self.optimizer_name = optimizer_name
        self._rates = map(rate_of, itertools.count())

    def step(self, weights, steps, drift):
        self.learning_rate = next(self._rates)
        return super().step(weights, steps, drift)


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "warnings"), [("SGD", 2), ("Adam", 0)])
@virtual
async def test_tasks_with_one_optimizer_warn_of_unequal_rates(swarm, caplog, optimizer, warnings):
    swarm.start("a1", Scheduled(lambda _: 0.05, "SGD"), train={"cycle_min_s": 0.1})
    swarm.start("b2", Scheduled(lambda _: 0.0005, optimizer), train={"cycle_min_s": 0.1})
    await asyncio.sleep(5)
    assert caplog.text.count("trains at a learning rate of 0.05 and") == warnings


@virtual
async def test_an_earlier_stair_of_the_same_warm_up_is_no_unequal_rate(swarm, caplog):
    for name in ("a1", "b2"):
        learner = Scheduled(lambda cycle: 0.0005 if cycle < 40 else 0.05)
        swarm.start(name, learner, train={"cycle_min_s": 0.1})
        await asyncio.sleep(5)
    assert "learning rate" not in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize(("steps_of_south", "warnings"), [(150, 0), (1500, 2)])
def test_members_are_told_to_align_only_schedules_that_differ(
    tmp_path, caplog, steps_of_south, warnings
):
    pytest.importorskip("torch")
    configs = []
    for name, steps in {"north": 150, "south": steps_of_south}.items():
        task = tmp_path / f"{name}.py"
        schedule = f"torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, {steps})"
        task.write_text(f"{TASK}def scheduler(optimizer): return {schedule}\n")
        configs.append(config_from_options({"task": str(task), "name": name}, where=name))
    sites = Configured(tmp_path, configs)

    async def script():
        for host in sites.world.hosts:
            sites.start(host)
            await asyncio.sleep(0.5)
        await asyncio.sleep(25)
        assert sites.world.hosts[0].node.state.rule.schedule.is_idle

    sites.play(script)
    assert caplog.text.count("start the schedules together") == warnings
