"""`Swarm.is_best`, and the places at which a loop by epochs may meet, in virtual time."""

import asyncio
import math
from contextlib import suppress

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from tests.loop.epochs import play
from tests.loop.meetings import Meeter
from tests.loop.programs import join

LOSSES = [5, 3, 4, 2, 6, 7, 1, 8]


def members(loops, names, **terms):
    for name in names:
        loops.host(name, 0.1)
    terms = {"wait_for": 2, "count": len(LOSSES), "loss": LOSSES.__getitem__} | terms
    return [Meeter(name, **terms) for name in names]


def until_it_fails(script):
    with suppress(ZeroDivisionError):
        script()


@pytest.mark.ci_cases
@pytest.mark.parametrize(
    ("fails_at", "wait_minutes", "saved", "warning"),
    [
        pytest.param(
            0, 30, [0, 1, 3, 6], "the best model was chosen without b", marks=pytest.mark.slow
        ),
        pytest.param(2, 30, [0, 1], "the last scores lacked b", marks=pytest.mark.slow),
        (2, 0.05, [0, 1, 4, 6], "the best model was chosen without b"),
    ],
)
def test_only_scores_of_the_same_members_are_compared(
    loops, caplog, fails_at, wait_minutes, saved, warning
):
    a, b = members(loops, "ab", options={"wait_minutes": wait_minutes})
    b.inside = lambda swarm, at: at == fails_at and 1 / 0
    loops.together(a=a, b=lambda: until_it_fails(b))
    assert a.saved == saved
    assert [at for at in a.lacking if a.lacking[at] == ("b",)] == list(range(fails_at, 8))
    assert warning in caplog.text
    assert "has gone on without" not in caplog.text


@pytest.mark.extended
def test_a_newcomer_voids_the_earlier_scores(loops):
    a, b, c = members(loops, "abc")
    play(loops, a, b, c, starts={"c": 3})
    assert a.saved == b.saved
    assert a.saved[-len(c.saved) :] == c.saved
    assert (a.saved[0], a.saved[-1]) == (0, 6)


@pytest.mark.ci_cases("False-a")
@pytest.mark.slow
@pytest.mark.each_choice
@pytest.mark.parametrize("names", ["a", "ab"])
@pytest.mark.parametrize("by_steps", [False, True])
def test_the_best_score_survives_a_quick_restart(loops, caplog, names, by_steps):
    terms = {"wait_for": len(names), "by_steps": by_steps, "loss": lambda at: at}
    a, *others = members(loops, names, **terms)

    async def restart():
        while 1 not in a.lacking:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        loops.world.kill(loops.host("a"))
        await asyncio.sleep(0.2)
        await loops.run("a", a)

    play(loops, a, *others, meanwhile=restart)
    assert all(one.saved == [0] for one in (a, *others))
    assert a.lacking[7] == ()
    assert "has gone on without" not in caplog.text


def test_each_call_of_a_meeting_has_its_own_best_and_a_next_run_begins_anew(loops):
    def program():
        answers = []
        with join(np.zeros(2)) as swarm:
            for step in swarm.steps(4):
                swarm.mix(np.ones(2))
                with swarm.together():
                    with pytest.raises(ConfigError, match=r"call swarm.mean\(\) first"):
                        swarm.is_best(1)
                    score = swarm.mean([math.nan, 2, 1, 3][step])
                    with pytest.raises(ConfigError, match="mode is 'low'"):
                        swarm.is_best(score, "low")
                    calls = (score, "min"), (score, "max"), (-score, "min")
                    answers.append([swarm.is_best(*call) for call in calls])
            with pytest.raises(ConfigError, match="call it inside"):
                swarm.is_best(1)
        return answers

    expected = [[True] * 3, [True] * 3, [True, False, False], [False, True, True]]
    assert loops.together(a=lambda: [program(), program()]) == [[expected] * 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "batch", "breaks", "is_warned"),
    [(2, 2, False, True), (2, 0, False, False), (2, 2, True, False), (1, 2, False, False)],
)
def test_a_meeting_by_a_members_own_batches_is_warned_of(
    loops, caplog, count, batch, breaks, is_warned
):
    def program():
        with join(np.zeros(2)) as swarm:
            for epoch in swarm.epochs(2, range(10), wait_for=count):
                for at, _ in enumerate(epoch):
                    swarm.mix(np.ones(2))
                    if at == batch:
                        with swarm.together():
                            swarm.mean(1)
                        assert not swarm.lacking
                        if breaks:
                            break

    loops.together(**dict.fromkeys("ab"[:count], program))
    assert ("between the batches of an epoch" in caplog.text) == is_warned


@pytest.mark.slow
def test_a_members_own_score_is_warned_of(loops, caplog):
    a, b = members(loops, "ab", count=1, loss=None)
    a.inside = lambda swarm, at: swarm.is_best(swarm.mean(0.25))
    b.inside = lambda swarm, at: swarm.mean(0.75) and swarm.is_best(0.75)
    play(loops, a, b)
    assert caplog.text.count("this member's own score") == 1


@pytest.mark.ci_cases
@pytest.mark.parametrize(
    ("meets", "lacking"), [((), ()), pytest.param((0,), ("b",), marks=pytest.mark.slow)]
)
def test_a_member_whose_script_never_meets_is_not_lacking(loops, caplog, meets, lacking):
    a, b = members(loops, "ab", count=3, batches=4)
    b.meets = meets.__contains__
    play(loops, a, b)
    assert a.lacking == {0: (), 1: lacking, 2: lacking}
    assert "b has gone on without" in caplog.text


def test_all_are_told_at_the_end_that_one_members_nan_has_kept_the_first_model(loops, capsys):
    a, b = members(loops, "ab", count=2, batches=4)
    b.loss = lambda at: math.nan
    play(loops, a, b)
    assert a.saved == b.saved == [0]
    assert capsys.readouterr().err.count("warning: scores of b were not finite") == 2
