"""What the phases of a run do when a member leaves in mid-run, in virtual time."""

import asyncio
from contextlib import closing
from functools import partial

import numpy as np
import pytest

from p2pfl.epochs.rules.model.update import unpack_update
from p2pfl.epochs.rules.plan.phases import MemberPhase
from p2pfl.errors import RunError
from p2pfl.sim.threads import sleep
from tests.loop.epochs import NAMES, Script, have_one_result, play
from tests.loop.programs import Loops, join


@pytest.fixture
def loops():
    return Loops()


def run_of(loops, name):
    return loops.host(name).node.current_run


def fail_after_an_epoch(name, batches=2, **terms):
    with pytest.raises(ZeroDivisionError):
        Script(name, batches, after_epoch=lambda swarm, epoch: 1 / 0, **terms)()


def test_closing_because_of_an_exception_does_not_end_the_run_for_the_others(loops):
    def fails():
        weights = np.zeros(len(NAMES), np.float32)
        with pytest.raises(OSError, match="no data"), closing(join(weights, name="b")) as swarm:
            for epoch in swarm.epochs(5, range(4), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + 1)
                raise OSError("no data")

    a, _ = loops.together(a=Script("a", 4, wait_for=2), b=fails)
    assert (a.epochs, a.end["share"]) == ([0, 1, 2, 3, 4], 1)


def test_a_member_that_has_failed_takes_no_updates_although_its_node_still_runs(loops):
    received = []

    def is_superseded_in_a_long_evaluation(swarm, epoch):
        run = run_of(loops, "b")
        loops.host("b").node.incompatible.is_superseded = True
        for _ in range(2):
            sleep(0.5)
            assert run.course.phase is MemberPhase.FAILED
            received.append(run.handoff.received)

    def fails():
        with pytest.raises(RunError, match="a later start of this member"):
            Script("b", 2, wait_for=2, after_epoch=is_superseded_in_a_long_evaluation)()

    loops.host("a", 0.1), loops.host("b", 0.1)
    a, _ = loops.together(a=Script("a", 2, wait_for=2), b=fails)
    assert 0 < received[0] == received[1]
    assert a.end["share"] == 1


def test_a_run_that_is_being_completed_waits_for_all_members_only_at_its_start(loops):
    terms = {"wait_for": 2, "options": {"wait_minutes": 0.05}}
    a, b = Script("a", 3, **terms), partial(fail_after_an_epoch, "b", 3, **terms)

    async def twice():
        for _ in range(2):
            await asyncio.gather(loops.run("a", a), loops.run("b", b))
            assert have_one_result(a, is_partial=True)
            assert (a.end["run"], a.end["share"]) == (1, 1)

    loops.host("a", 0.1), loops.host("b", 0.1)
    play(loops, meanwhile=twice)


def test_the_wait_for_two_members_begins_anew_when_one_of_them_has_trained(loops):
    wait_s = 6
    terms = {"wait_for": 3, "options": {"wait_minutes": wait_s / 60}}

    async def b_returns_for_an_epoch():
        await asyncio.gather(
            *(loops.run(name, partial(fail_after_an_epoch, name, **terms)) for name in "bc")
        )
        await asyncio.sleep(wait_s / 2)
        await loops.run("b", partial(fail_after_an_epoch, "b", **terms))
        course = run_of(loops, "a").course
        await asyncio.sleep(wait_s - 1)
        assert course.phase is MemberPhase.PAUSED
        await asyncio.sleep(2)
        assert course.has_given_up

    for name in "abc":
        loops.host(name, 0.1)
    play(loops, Script("a", 2, **terms), meanwhile=b_returns_for_an_epoch)


def test_sealing_waits_for_the_updates_that_an_absent_member_has_left_with_a_neighbour(
    loops, monkeypatch
):
    async def updates_of_c_reach_a_late():
        leaving = asyncio.gather(loops.run("c", partial(fail_after_an_epoch, "c", wait_for=3)))
        await asyncio.sleep(0.05)
        run, c = run_of(loops, "a"), run_of(loops, "c").handoff.me

        def arrives(data):
            entry = unpack_update(data).entry
            return entry.author != c or not entry.batches

        with monkeypatch.context() as patch:
            patch.setattr(run.member.gossip, "_may_take", arrives)
            await leaving
            assert await run.wait(
                lambda: sum(one.has_stopped for one in run.progress.work.values()) == 2, 10
            )
            await asyncio.sleep(0.5)
            assert run.course.phase is MemberPhase.CLOSING

    for name in "abc":
        loops.host(name, 0.1)
    a, b = (Script(name, 2, wait_for=3) for name in "ab")
    play(loops, a, b, meanwhile=updates_of_c_reach_a_late)
    assert have_one_result(a, b, is_partial=True)
    assert a.result[NAMES.index("c")] > 0
