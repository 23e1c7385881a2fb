"""`Swarm.together` and `Swarm.mean` with arrays, in virtual time."""

import asyncio
import math

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.sim.threads import sleep
from tests.loop.epochs import add_host, have_one_result, play
from tests.loop.meetings import Meeter, mean_of
from tests.loop.programs import join
from tests.tiers import extended_case

both_ways = pytest.mark.parametrize("by_steps", [False, True])


def three(loops, **terms):
    for name, step_s in zip("abc", (0.05, 0.1, 0.3), strict=True):
        loops.host(name, step_s)
    return [Meeter(name, **terms) for name in "abc"]


@pytest.mark.extended
@pytest.mark.each_choice
@both_ways
@pytest.mark.parametrize("has_host", [False, True])
def test_unequal_members_get_one_model_and_one_number(loops, caplog, by_steps, has_host):
    a, b, c = three(loops, by_steps=by_steps)
    start = add_host(loops) if has_host else lambda: None

    async def host():
        start()

    play(loops, a, b, c, meanwhile=host)
    assert a.means == b.means == c.means == dict.fromkeys(range(5), mean_of("abc"))
    assert a.models == b.models == c.models
    assert (np.diff(list(a.models.values()), axis=0)[:, :3] > 0).all()
    assert have_one_result(a, b, c)
    assert all("more members" in text or "find the others" in text for text in caplog.messages)


def test_meetings_lose_no_training_of_arrays(loops):
    a, b = Meeter("a", 2, count=10, batches=3), Meeter("b", 2, count=10, batches=3)
    play(loops, a, b)
    steps = [one["steps"] for one in a.end["steps"]]
    assert a.result[0] / steps[0] == pytest.approx(a.result[1] / steps[1], rel=0.1)
    assert sum(a.result) >= 0.48 * sum(steps)


@pytest.mark.extended
def test_a_member_that_is_slow_to_go_on_skips_no_meeting(loops):
    def program(pause_s):
        weights, met = np.zeros(2), []
        with join(weights) as swarm:
            for epoch in swarm.epochs(4, range(5), wait_for=2):
                for _ in epoch:
                    weights = swarm.mix(weights + 1)
                with swarm.together():
                    met.append(swarm.mean(pause_s))
                sleep(pause_s)
        return met

    assert loops.together(a=lambda: program(0), b=lambda: program(2)) == [[1] * 4] * 2


@pytest.mark.extended
@pytest.mark.parametrize("by_steps", [extended_case(False), True])
def test_a_script_that_never_meets_is_named_once_and_not_awaited(loops, caplog, by_steps):
    a, b, c = three(loops, by_steps=by_steps)
    c.meets = lambda at: False
    assert play(loops, a, b, c) < 15
    assert a.means == b.means == dict.fromkeys(range(5), mean_of("ab"))
    assert a.models == b.models
    assert caplog.text.count("c has gone on without this call") == 2
    assert caplog.text.count("the score lacks c") == 2


@pytest.mark.extended
@pytest.mark.parametrize("by_steps", [False, extended_case(True)])
def test_the_others_go_on_after_a_crash_and_the_member_joins_again(loops, caplog, capsys, by_steps):
    a, b, c = three(loops, by_steps=by_steps, count=12, options={"checkpoint_every_s": 1.0})

    async def until(meeting):
        for _ in range(1000):
            if meeting not in a.means:
                await asyncio.sleep(0.1)

    async def crash():
        await until(2)
        await asyncio.sleep(0.1)
        loops.world.kill(loops.host("c"))
        await until(4)
        await loops.run("c", c)

    play(loops, a, b, c, meanwhile=crash)
    assert (a.means, a.models) == (b.means, b.models)
    assert (a.means[4], a.means[11]) == (mean_of("ab"), mean_of("abc"))
    assert c.means.items() <= a.means.items()
    assert all(a.models[at] == model for at, model in c.models.items())
    assert 11 in c.models
    assert capsys.readouterr().err.count("warning: the score lacked a member") == 2
    assert "the score lacks c, so it may be falsely best" in caplog.text
    assert caplog.text.count("has missed a meeting") == 1
    assert "has gone on without" not in caplog.text


@pytest.mark.extended
def test_members_get_their_last_epoch_if_a_late_one_ends_the_run_during_a_meeting(loops):
    for name, step_s in zip("abc", (0.1, 0.1, 0.02), strict=True):
        loops.host(name, step_s)
    a, b, c = (Meeter(name, 2, count=30, batches=3) for name in "abc")
    b.meets = lambda at: sleep(25 if at == 28 else 0) or True
    play(loops, a, b, c, starts={"c": 15})
    assert list(a.means) == list(range(30))
    assert (a.means, a.models) == (b.means, b.models)
    assert c.means == {29: mean_of("abc")}
    assert a.result == b.result == c.result


@pytest.mark.slow
def test_all_get_one_mean_if_the_time_is_up_while_only_one_waits_in_a_meeting(loops):
    for name, step_s in zip("abc", (0.02, 0.02, 2), strict=True):
        loops.host(name, step_s)
    a, b, c = (Meeter(name, count=30, batches=3, options={"minutes": 0.07}) for name in "abc")
    b.meets = lambda at: sleep(3) or True
    play(loops, a, b, c)
    assert a.means == b.means == c.means == dict.fromkeys(range(2), mean_of("abc"))
    assert a.models == b.models == c.models


@pytest.mark.extended
def test_a_stalled_script_is_awaited_for_wait_minutes_and_then_gets_the_others_number(
    loops, caplog
):
    a, b, c = three(loops, count=14, options={"wait_minutes": 0.2})
    c.inside = lambda swarm, at: at == 1 and sleep(14)
    play(loops, a, b, c)
    assert a.means[1] == c.means[1] == mean_of("ab")
    assert a.means[13] == c.means[13] == mean_of("abc")
    assert "has missed a meeting" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("by_steps", [False, extended_case(True)])
def test_all_break_at_one_meeting_and_the_end_is_complete(loops, by_steps):
    scripts = three(loops, by_steps=by_steps, inside=lambda swarm, at: at == 2)
    play(loops, *scripts)
    assert [list(one.means) for one in scripts] == [[0, 1, 2]] * 3
    assert have_one_result(*scripts)


@pytest.mark.extended
def test_a_run_that_reaches_its_minutes_has_a_last_meeting_of_all(loops):
    a, b, c = three(loops, count=50)
    c.options = {"minutes": 0.06}
    play(loops, a, b, c)
    assert a.means == b.means == c.means
    assert len(a.means) < 10
    assert a.models[max(a.models)] == c.result


def pooled(loops, *given):
    def program(value, rows):
        with join(np.zeros(2)) as swarm:
            for _ in swarm.steps(1, wait_for=len(given)):
                swarm.mix(np.ones(2))
            with swarm.together():
                try:
                    return swarm.mean(value, rows=rows)
                except ConfigError as error:
                    return str(error)

    programs = {f"n{at}": lambda one=one: program(*one) for at, one in enumerate(given)}
    return loops.together(**programs)


def test_a_dict_is_pooled_by_name_and_a_member_without_rows_takes_part(loops, caplog):
    given = ({"x": 1, "y": np.float32(8), "z": 5}, 1), ({"y": 4, "x": 5}, 3), ({"x": math.nan}, 0)
    assert pooled(loops, *given) == [{"x": 4, "y": 5, "z": 5}] * 3
    assert "n1 has given no 'z'" in caplog.text


def test_nan_stays_and_its_member_is_named(loops, caplog):
    assert all(map(math.isnan, pooled(loops, (math.nan, 1), (2, 3))))
    assert caplog.text.count("the score of n0 is nan") == 2


def test_a_number_and_a_dict_are_refused_at_both(loops):
    assert all("others a dict" in one for one in pooled(loops, (1, 1), ({"x": 2}, 3)))


def test_alone_the_value_is_returned_to_the_bit(loops):
    assert pooled(loops, (0.1, 3)) == [0.1]


@pytest.mark.parametrize(
    ("value", "rows", "sentence"),
    [
        (np.ones(2), 1, "expected one number"),
        ({"x": "1"}, 1, "'x' is '1', expected one number"),
        ({1: 1}, 1, "a key is 1"),
        (1, -1, "rows is -1"),
        (1, math.nan, "rows is nan"),
    ],
)
def test_what_is_no_score_gets_one_sentence(loops, value, rows, sentence):
    assert sentence in pooled(loops, (value, rows))[0]


@pytest.mark.slow
def test_calls_in_the_wrong_place_get_one_sentence(loops):
    def program():
        weights = np.zeros(2)
        with join(weights) as swarm:
            with pytest.raises(ConfigError, match="needs a run"), swarm.together():
                pass
            for step in swarm.steps(20, wait_for=2):
                if step == 0:
                    with pytest.raises(ConfigError, match="call it inside"):
                        swarm.mean(1)
                    with pytest.raises(ConfigError, match="out of that block"), swarm.together():
                        swarm.mix(weights)
                elif step < 19:
                    with pytest.raises(ConfigError, match="every=n"), swarm.together():
                        pass
                weights = swarm.mix(weights + 1)
        return swarm.status()["progress"]["is_partial"]

    assert loops.together(a=program, b=program) == [False, False]


def test_a_script_can_tell_which_scores_lack_a_member(loops, capsys):
    lacking = []
    a, b = Meeter("a", 2, inside=lambda swarm, at: lacking.append(swarm.lacking)), Meeter("b", 2)
    b.meets = lambda at: at < 2 or 1 / 0

    def failing():
        with pytest.raises(ZeroDivisionError):
            b()

    loops.together(a=a, b=failing)
    assert lacking == [(), (), (), ("b",), ("b",)]  # each of the meeting before
    assert "the score lacked a member" in capsys.readouterr().err  # it has saved nothing since


@pytest.mark.extended
def test_those_who_met_before_a_latecomer_are_told_at_the_end(loops, capsys):
    a, b, c = three(loops, wait_for=2, count=8)
    play(loops, a, b, c, starts={"c": 2})
    assert (a.means[0], a.means[7]) == (mean_of("ab"), mean_of("abc"))
    assert capsys.readouterr().err.count("warning: the first scores lacked c") == 2


@pytest.mark.slow
def test_mixed_inside_a_meeting_gives_the_meetings_model(loops):
    seen = {}

    def look(swarm, at):
        with swarm.mixed() as weights:
            seen[at] = weights.tolist()

    play(loops, Meeter("a", 2, inside=look), b := Meeter("b", 2))
    assert seen == b.models
