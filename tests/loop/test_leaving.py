"""Scripts that stop early, and members that come after the others have stopped."""

import asyncio
from contextlib import suppress
from functools import partial

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.sim.threads import sleep
from tests.loop.epochs import Script, play
from tests.loop.meetings import Meeter
from tests.loop.programs import join


@pytest.mark.parametrize("other_breaks", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_barrier_after_a_break_from_a_kept_iterator_has_the_last_model(loops, other_breaks):
    def program(score, breaks):
        weights = np.zeros(2)
        with join(weights) as swarm:
            steps = swarm.steps(100, wait_for=2)
            for step in steps:
                weights = swarm.mix(weights + score)
                if breaks and step >= 10:
                    break
            with swarm.together() as common:
                return swarm.mean(score), common.tolist() == swarm.result().tolist()

    programs = {"a": partial(program, 1, True), "b": partial(program, 3, other_breaks)}
    assert loops.together(**programs) == [(2, True)] * 2


def in_pieces(members, every):
    with join(np.zeros(2)) as swarm:
        steps = swarm.steps(12, every=every, wait_for=members)
        for _ in range(3):
            for taken, _ in enumerate(steps, 1):
                swarm.mix(np.ones(2))
                if taken == 3:
                    break
            with swarm.together():
                pass
        return swarm.is_over, next(steps)


@pytest.mark.parametrize(("names", "every"), [("a", None), ("ab", 1)])
def test_a_script_that_takes_its_steps_in_pieces_goes_on_after_a_barrier(loops, names, every):
    programs = dict.fromkeys(names, partial(in_pieces, len(names), every))
    assert loops.together(**programs) == [(False, 9)] * len(names)


def test_a_barrier_that_was_taken_for_the_last_does_not_cut_the_run_short_unsaid(loops):
    def program():
        with pytest.raises(ConfigError, match="every=n"):
            in_pieces(2, None)

    loops.together(a=program, b=program)


def test_a_barrier_after_a_caught_failure_does_not_end_the_run(loops):
    def program():
        with join(np.zeros(2)) as swarm:
            with suppress(OSError):
                for _ in swarm.steps(5):
                    swarm.mix(np.ones(2))
                    raise OSError
            with swarm.together():
                return swarm.is_over

    assert loops.together(a=program) == [False]


@pytest.mark.slow
def test_the_score_of_a_member_that_came_after_the_last_barrier_is_not_best(loops, caplog):
    def stops(swarm, at):
        return at >= 1 and not sleep(8)

    terms = {"count": 8, "loss": lambda at: -at, "inside": stops}
    a, b, c = (Meeter(loops.host(name, 0.1).name, 2, **terms) for name in "abc")
    play(loops, a, b, c, starts={"c": 6})
    assert (a.saved, b.saved, c.saved) == ([0, 1], [0, 1], [])
    assert set(c.lacking.values()) == {("a", "b")}
    assert "this member has no best model; copy that of a, b" in caplog.text
    assert "has gone on without" not in caplog.text


@pytest.mark.ci_cases("ab-True")
@pytest.mark.slow
@pytest.mark.parametrize(("names", "sleeps"), [("ab", True), ("ab", False), ("abc", False)])
def test_a_member_that_returns_after_the_end_does_not_claim_the_result(
    loops, caplog, names, sleeps
):
    options = {"wait_minutes": 0.2, "checkpoint_every_s": 1}
    scripts = [Script(loops.host(one, 0.2).name, 10, 5, len(names), options) for one in names]
    a, b, world = *scripts[:2], loops.world

    async def is_told_at_once():
        await asyncio.sleep(5)
        assert "so the run may be over" in caplog.text

    async def away():
        await asyncio.sleep(4)
        (world.sleep if sleeps else world.kill)(loops.host("a"))
        await asyncio.sleep(30)
        assert "may be over" not in caplog.text
        if sleeps:
            world.resume(loops.host("a"))
        await asyncio.gather(is_told_at_once(), *([] if sleeps else [loops.run("a", a)]))

    play(loops, *scripts, meanwhile=away)
    assert f"it is only the copy {a.end['result']['id']} of a:" in a.partial
    assert ["ended elsewhere" in one.end["text"] for one in (a, b)] == [True, False]
