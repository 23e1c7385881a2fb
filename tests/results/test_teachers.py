"""Which earlier model teaches the classes of absent members."""

import asyncio

import numpy as np

from tests.results.test_absences import Y, kept, play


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
