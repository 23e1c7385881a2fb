"""What a node keeps of its script's means, in virtual time."""

import asyncio

import numpy as np
import pytest

from p2pfl.epochs.reporting.score_history import curves_of
from p2pfl.errors import ConfigError
from tests.loop.epochs import play
from tests.loop.meetings import Meeter, mean_of
from tests.loop.programs import join, virtually


@pytest.mark.extended
def test_the_history_survives_a_crash_and_names_who_was_lacking(loops):
    a, b, c = (Meeter(name, count=8, options={"checkpoint_every_s": 1.0}) for name in "abc")
    for name in "abc":
        loops.host(name, 0.2)

    async def until(meeting):
        for _ in range(1000):
            if meeting not in a.means:
                await asyncio.sleep(0.1)

    async def crash():
        await until(1)
        loops.world.kill(loops.host("c"))
        await until(3)
        await loops.run("c", c)

    play(loops, a, b, c, meanwhile=crash)
    at_a, at_b, at_c = (one.end["scores"]["score"] for one in (a, b, c))
    assert at_a == at_b
    assert [value for _, value, _ in at_a] == list(a.means.values())
    assert at_a[3] == [0.5, mean_of("ab"), "c"]
    assert (at_c[0], at_c[-1]) == ([0.125, mean_of("abc"), ""], [1, mean_of("abc"), ""])


def test_each_run_has_its_own_history_which_stays_with_its_sealed_model(loops):
    first, second = Meeter("a", 1, count=4), Meeter("a", 1, count=1)
    second.options = {"resume": True}

    async def both():
        await loops.run("a", first)
        await loops.run("a", second)

    loops.play(both)
    assert second.end["scores"] == {"score": [[1, 0, ""]]}
    for run, count in [(1, 4), (2, 1)]:
        stored = loops.host("a").disk.choose(f"run-{run}").saved.provenance.score_history
        assert len(curves_of(stored, run).curves["score"]) == count


def test_a_restart_that_ends_before_its_epochs_keeps_the_history(loops):
    def stop(swarm, at):
        if at == 2:
            raise OSError

    again = Meeter("a", 1, count=4)

    async def starts():
        with pytest.raises(OSError):
            await loops.run("a", Meeter("a", 1, count=4, inside=stop))
        await loops.run("a", lambda: join(np.zeros(5, np.float32), name="a").close())
        await loops.run("a", again)

    loops.play(starts)
    assert 0 not in again.means
    assert [point[0] for point in again.end["scores"]["score"]][:2] == [0.25, 0.5]


@virtually
def test_a_loop_cannot_ask_to_withhold_scores_that_its_means_would_publish(loops):
    with pytest.raises(ConfigError, match="share-stats is for a table"):
        loops.join("a", np.zeros(2), table={"share_stats": False})
