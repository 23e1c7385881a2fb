"""A retired member that has come back is a member like any other."""

import asyncio

from tests.absence.test_absences import kept, play
from tests.fleet.test_retiring import retire_at, retired


def test_a_return_ends_a_retirement_so_the_next_absence_counts_again():
    async def story(world, a, b, c, d):
        await world.stop(c)
        await retire_at(a, "c")
        assert retired(a) == retired(b) == ["c"]
        world.start(c)
        await asyncio.sleep(2)
        await world.stop(c)
        await asyncio.sleep(1)
        assert retired(a) == retired(b) == []
        assert kept(a) == [2]

    play(story, train={"steps_max": 2})
