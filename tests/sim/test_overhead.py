"""Simulated gossip pays for its work as real nodes do; other modes do not."""

import asyncio

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.events import Cycle
from p2pfl.gossip.rules.pace import SHARE
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.scenario.load import dump
from p2pfl.sim.world import World
from p2pfl.testing import Swarm
from tests.loop.programs import Loops, join, meet
from tests.sim.test_world import ListRecorder

STEP_S, SECONDS = 0.001, 2.0
BY_COST = {"steps_max": 10_000, "cycle_min_s": 0.0}


def pair(overhead, *, step_s=STEP_S, **train):
    """Return the first node's cycles, and the seconds that its pace has timed."""
    recorder, start = ListRecorder(), np.zeros(5, np.float32)
    world = World(
        seed=1,
        names=["n1", "n2"],
        config=NodeConfig.model_validate({"train": train}),
        learner=lambda place, _: Quadratic(start + place, start, 0.02),
        step_s=[step_s] * 2,
        overhead=overhead,
        recorder=recorder,
    )

    async def script():
        for host in world.hosts:
            world.start(host)
        await asyncio.sleep(SECONDS)
        return world.hosts[0].node.pace.work.seconds

    timed_s = world.play(script)
    assert world.deaths == {}
    return recorder.of(Cycle), timed_s


def stepping_s(cycles):
    return STEP_S * sum(cycle.steps for cycle in cycles)


def test_without_overhead_all_time_goes_into_steps():
    cycles, timed_s = pair(0, **BY_COST)
    assert timed_s == 0
    assert stepping_s(cycles) == pytest.approx(cycles[-1].at, rel=0.01)


def test_the_pace_holds_its_share_of_a_slow_processor_and_the_learner_loses_more():
    cycles, timed_s = pair(6, **BY_COST)
    assert SHARE / 2 < timed_s / SECONDS < 2 * SHARE
    assert 0 < stepping_s(cycles) < cycles[-1].at - timed_s


def test_work_that_fits_into_a_pause_delays_no_step():
    cycles, timed_s = pair(1, steps_max=5, cycle_min_s=0.2)
    assert timed_s > 0
    assert [cycle.seconds for cycle in cycles] == pytest.approx([STEP_S * c.steps for c in cycles])


def test_steps_may_take_no_time():
    cycles, _ = pair(1, step_s=0.0, steps_max=2, cycle_min_s=0.0)
    assert 50 < len(cycles) < 500


def test_a_scenario_of_tiny_steps_waits_for_its_cycles():
    tables = {"compute": {"step_s": 1e-5, "overhead": 1}, "duration": {"cycles": 20}}
    nodes = Swarm("quadratic", 2, node={"preset": "ad-psgd"}, **tables)
    assert nodes.trace.cycles[-1].mean() >= 20


def test_a_preset_is_charged_only_if_the_scenario_says_so():
    tables = {"node": {"preset": "ad-psgd"}, "duration": {"seconds": 0.2}}
    unset, free, charged = (
        Swarm("quadratic", 2, compute=compute, **tables).trace
        for compute in ({}, {"overhead": 0}, {"overhead": 1})
    )
    assert unset.event_hash == free.event_hash
    assert charged.steps < free.steps / 2
    assert dump(charged.scenario)["compute"] == {"overhead": 1}


def test_a_loop_loses_the_time_too():
    loops, steps = Loops(), 100

    def program():
        weights = np.zeros(5, np.float32)
        with join(weights) as swarm:
            meet(swarm)
            began = loops.world.loop.time()
            for _ in range(steps):
                weights = swarm.mix(weights + 1, steps=1)
            return loops.world.loop.time() - began, swarm._session.thread.node.pace.work.seconds

    for seconds, timed_s in loops.together(a=program, b=program):
        assert 0 < timed_s < seconds - steps * loops.host("a").step_s


@pytest.mark.slow
def test_a_run_by_epochs_is_not_charged(tmp_path):
    pytest.importorskip("torch")
    task = tmp_path / "by_epochs.py"
    task.write_text(
        "from p2pfl.learning.task import find_task\n"
        "digits = find_task('digits')\n"
        "model, train_data, test_data = digits.model, digits.train_data, digits.test_data\n"
        "epochs = 1\n"
    )
    free, dear = (Swarm(task, 2, compute={"overhead": factor}) for factor in (0, 10))
    free.run()
    dear.run()
    assert free.trace.event_hash == dear.trace.event_hash
    assert "compute.overhead does nothing in a run by epochs" in dear.trace.notes
