"""Which earlier model teaches the classes of absent members."""

import asyncio
import math
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.absence.teachers import Teachers
from p2pfl.learning.numpy_learner import MLP
from p2pfl.node.status import describe
from tests.absence.test_absences import Y, kept, play


def test_a_second_departure_gets_a_newer_teacher():
    """The first teacher lacks what the second member has trained since."""

    async def story(world, a, b, c, d):
        teachers = []
        for host, classes in (c, [2]), (b, [1, 2]):
            await world.stop(host)
            await asyncio.sleep(2)
            assert kept(a) == classes
            teachers.append(a.node.learner._teacher.weights)
        return teachers

    first, second = play(story, owner=Y, train={"steps_max": 2})
    assert not np.array_equal(first, second)


def teacher(host):
    return host.node.learner._teacher.weights.tobytes()


def test_the_first_teacher_returns_with_the_second_member():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(2)
        first = teacher(a)
        await world.stop(b)
        await asyncio.sleep(2)
        assert teacher(a) != first
        world.start(b)
        await asyncio.sleep(6)
        assert (kept(a), teacher(a)) == ([2], first)

    play(story, owner=Y, train={"steps_max": 2})


@pytest.mark.ci_cases
@pytest.mark.parametrize(
    "model",
    [MLP(3, 3), pytest.param(MLP(3, 260, 260, 3), marks=pytest.mark.slow)],
    ids=["whole", "in parts"],
)
def test_the_next_shift_gets_the_teacher_and_the_record_and_keeps_them_over_a_restart(model):
    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(1)
        teachers = teacher(a), teacher(b)
        world.start(d)
        await asyncio.sleep(4)
        for host in a, b, d:
            await world.stop(host)
        world.start(d)
        await asyncio.sleep(1)
        assert teacher(d) in teachers
        assert [one["name"] for one in describe(d.node)["kept_classes"]] == ["c"]

    play(story, model, train={"steps_max": 2})


def test_a_restart_before_a_departure_is_noticed_teaches_from_before_it():
    async def story(world, a, b, c, d):
        age = a.node.state.age
        world.pause(c)
        await asyncio.sleep(0.7)
        assert kept(a) == []
        assert a.node.state.age > age
        await world.stop(a)
        world.start(a)
        await asyncio.sleep(4)
        assert kept(a) == [2]
        assert a.node.keeper.shared.teachers.teacher_to_give([2]).age <= age

    play(story)


@pytest.mark.extended
def test_a_sleeper_does_not_teach_from_before_its_sleep():
    async def story(world, a, b, c, d):
        world.start(d)
        await asyncio.sleep(2)
        world.pause(d)
        await asyncio.sleep(12)
        await world.stop(c)
        await asyncio.sleep(2)
        world.resume(d)
        await asyncio.sleep(5)
        assert teacher(d) in (teacher(a), teacher(b))

    play(story, train={"steps_max": 2})


@pytest.mark.parametrize("still_absent", [[True, False], [True, True]], ids=["first", "both"])
async def test_no_copy_of_a_replaced_model_teaches(still_absent):
    """Two members have left in turn, so there are two teachers and two copies in reserve."""
    state, member = SimpleNamespace(lineage=0), SimpleNamespace(trained_at=math.inf)
    node = SimpleNamespace(
        state=state,
        clock=count().__next__,
        peers=SimpleNamespace(heard_at=lambda _, now: now),
        member_record=SimpleNamespace(known={"b": member, "c": member}, present={"b"}, away={"c"}),
    )

    async def copy_mean():
        return SimpleNamespace(weights=np.float32([state.lineage]))

    teachers = Teachers(node, SimpleNamespace(store=None, results=None, writer=None), copy_mean)
    for absent in [False, False], [False, False], [True, False], [True, True]:
        before = await teachers.teacher_of(np.array(absent), may_need_one=True)
    state.lineage = 1
    after = await teachers.teacher_of(np.array(still_absent), may_need_one=True)
    assert (before.weights[0], after.weights[0]) == (0, 1)
