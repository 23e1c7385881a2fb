"""Whom a node gives the teacher of its kept classes."""

import asyncio

import numpy as np

from tests.absence.test_absences import kept, play


def request(age):
    """That of a peer whose model has this age, for the teacher of class 2."""
    return age.to_bytes(8) + np.packbits([0, 0, 1]).tobytes()


def test_a_node_that_lags_behind_the_peer_who_asks_gives_no_teacher():
    """Its teacher may lack what the swarm has learnt meanwhile."""

    async def story(world, a, b, c, d):
        await world.stop(c)
        await asyncio.sleep(2)
        assert kept(a) == [2]
        age, answer = a.node.state.age, a.node.mode.absences.teacher_for
        assert np.array_equal(answer(request(age)).weights, a.node.learner._teacher.weights)
        assert answer(request(2 * age)) is None

    play(story, train={"steps_max": 2})
