"""A run pauses for a member that is alive, but only if it would otherwise end partial."""

import asyncio

import numpy as np
import pytest

from p2pfl.epochs.members.stragglers import Stragglers
from p2pfl.sim.threads import sleep
from p2pfl.testing import Swarm
from tests.loop.epochs import Script, have_one_result, play
from tests.loop.programs import Loops, join
from tests.node.stalls import stall
from tests.scenario.test_epochs import SOURCE

pytestmark = pytest.mark.slow


@pytest.fixture
def loops():
    return Loops()


@pytest.fixture
def awaited(monkeypatch):
    """The names of the members for whom anybody has paused."""
    names, find = set(), Stragglers.awaited

    def noting(self):
        found = find(self)
        names.update(one.seat.name for one in found)
        return found

    monkeypatch.setattr(Stragglers, "awaited", noting)
    return names


def hanging(name, epoch, seconds, **given):
    """A script that stands still after this epoch, while its node answers."""
    return Script(name, after_epoch=lambda _, now: now == epoch and sleep(seconds), **given)


@pytest.mark.extended
@pytest.mark.parametrize("epoch", [0, 2])
@pytest.mark.parametrize("others", ["a", "acd"])
def test_the_others_pause_for_a_script_that_stalls_for_longer_than_the_run(
    loops, others, epoch, caplog
):
    scripts = [Script(name, wait_for=len(others) + 1) for name in others]
    scripts.append(hanging("b", epoch, 20, wait_for=len(others) + 1))
    play(loops, *scripts)
    assert have_one_result(*scripts)
    assert len(scripts[0].seen) < 170, "it has trained on alone"
    assert "pausing for b" in caplog.text
    assert "at_least" not in caplog.text


@pytest.mark.ci_cases("6")
@pytest.mark.parametrize("epoch", range(6, 10))
def test_unsent_steps_do_not_make_a_stall_seem_to_end_after_the_pause(loops, epoch):
    for name in "ba":
        loops.host(name, 0.0005)  # so an update has a ninth of a member's steps
    plan = {"batches": 10, "count": 20, "wait_for": 2}
    scripts = hanging("b", epoch, 3, **plan), Script("a", **plan)
    play(loops, *scripts)
    assert have_one_result(*scripts)


@pytest.mark.extended
def test_the_others_pause_for_a_device_that_is_starved(loops):
    async def starve():
        await asyncio.sleep(1)
        await stall(loops.host("b").context, 4)

    scripts = [Script(name, wait_for=3) for name in "abc"]
    play(loops, *scripts, meanwhile=starve)
    assert have_one_result(*scripts)


@pytest.mark.extended
@pytest.mark.parametrize("batches", [2, 20])
def test_a_member_whose_every_step_outlasts_the_others_run_does_its_tenth(loops, batches):
    loops.host("b", 5.0)
    a, b = Script("a", wait_for=2), Script("b", batches, wait_for=2)
    play(loops, a, b)
    assert have_one_result(a, b)
    assert batches / 2 <= len(b.seen) <= batches / 2 + 5
    assert 0 < a.result[1] <= len(b.seen), "what arrived in a pause was added twice"


def test_all_pauses_for_one_member_last_wait_minutes_at_most(loops, caplog):
    loops.host("b", 3.0)
    a, b = (Script(name, wait_for=2, options={"wait_minutes": 0.1}) for name in "ab")
    assert play(loops, a, b) < 20
    assert have_one_result(a, b, is_partial=True)
    assert "at_least=0.5" in caplog.text


@pytest.mark.extended
def test_a_member_that_has_crashed_is_awaited_only_until_it_counts_as_dead(loops):
    a = Script("a", wait_for=2)
    loops.world.loop.call_at(0.5, loops.world.kill, loops.host("b"))
    assert play(loops, a, Script("b", wait_for=2)) < 60
    assert have_one_result(a, is_partial=True)
    assert a.end["share"] == 1


@pytest.mark.extended
def test_nobody_pauses_for_a_slow_member_or_a_stall_that_the_run_can_bear(loops, awaited):
    loops.host("b", 0.1)
    scripts = Script("a", wait_for=3), Script("b", wait_for=3), hanging("c", 0, 1, wait_for=3)
    play(loops, *scripts)
    assert have_one_result(*scripts)
    assert not awaited


@pytest.mark.extended
def test_nobody_pauses_for_a_member_that_waits_in_a_meeting(loops):
    def script():
        weights = np.zeros(5, np.float32)
        with join(weights) as swarm:
            for epoch in swarm.epochs(2, range(50), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + 1)
                with swarm.together():
                    pass
        return swarm.status()["progress"]["is_partial"]

    loops.host("b", 1.0)
    assert loops.together(a=script, b=script) == [False, False]
    assert loops.world.loop.time() < 60


@pytest.mark.extended
def test_a_task_file_pauses_too(tmp_path):
    (tmp_path / "task.py").write_text(SOURCE)
    compute = {"step_s": 0.05, "distribution": "factors", "factors": [1, 50]}
    nodes = Swarm(
        str(tmp_path / "task.py"), nodes=2, compute=compute, node={"stop": {"members": 2}}
    )
    nodes.run()
    assert nodes.trace.has_ended
    assert not [note for note in nodes.trace.notes if "partial" in note]


@pytest.mark.extended
def test_a_slow_member_and_one_that_was_frozen_do_not_pause_for_each_other(tmp_path):
    (tmp_path / "task.py").write_text(SOURCE.replace("epochs = 3", "epochs = 12"))
    compute = {"step_s": 0.05, "distribution": "factors", "factors": [1, 1, 60]}
    stop = {"members": 3, "wait_minutes": 1}
    nodes = Swarm(str(tmp_path / "task.py"), nodes=3, compute=compute, node={"stop": stop})
    nodes.run(1.6)
    nodes.pause("n1")
    nodes.run(4)
    nodes.heal()
    nodes.run()
    assert max(nodes.ended_s.values()) < 60
    assert not [note for note in nodes.trace.notes if "partial" in note]
