"""The course of a run by epochs: its start, absences, restarts and its end."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.errors import ConfigError, RunError
from p2pfl.sim.threads import sleep
from tests.loop.epochs import Script, add_host, have_one_result, play
from tests.loop.programs import Loops, forget_earlier_joins, join
from tests.tiers import extended_case

pytestmark = pytest.mark.slow


def trio(**given):
    return [Script(name, wait_for=3, **given) for name in "abc"]


@pytest.mark.extended
@pytest.mark.parametrize("signs", [extended_case(False), True])
def test_a_fast_member_takes_the_steps_that_a_slow_one_lacks(signs):
    loops = Loops(signs=signs)
    loops.host("b", 0.06)
    fast, slow = Script("a", 40, wait_for=2), Script("b", 40, wait_for=2)
    seconds = play(loops, fast, slow)
    assert have_one_result(fast, slow)
    assert fast.epochs == slow.epochs == [0, 1, 2, 3, 4]
    assert (len(fast.seen), len(slow.seen)) == pytest.approx((300, 100), abs=8)
    assert slow.seen == [step % 40 for step in range(len(slow.seen))]
    assert seconds < 300 * 0.02 + 1


@pytest.mark.extended
def test_the_sealed_model_is_the_mean_of_all_steps(loops):
    scripts = trio()
    play(loops, *scripts)
    assert scripts[0].result[:3] == pytest.approx([len(one.seen) / 3 for one in scripts], rel=0.02)


@pytest.mark.extended
def test_tiny_fast_members_do_not_use_up_the_run_of_a_large_one(loops):
    loops.host("a", 0.04)
    large, tiny = Script("a", 30, wait_for=2), Script("b", 1, wait_for=2)
    play(loops, large, tiny)
    assert len(large.seen) >= 0.9 * 150


@pytest.mark.extended
@pytest.mark.parametrize(("count", "warnings"), [(5, 0), (8, 2)])
def test_each_member_warns_once_of_unequal_counts_of_epochs(loops, caplog, count, warnings):
    a, b = Script("a", 30, wait_for=2), Script("b", 20, count, wait_for=2)
    play(loops, a, b)
    assert have_one_result(a, b)
    assert caplog.text.count(f"b asks for {count} epochs and a for 5") == warnings


@pytest.mark.extended
def test_wait_for_holds_the_start_of_all(loops, caplog):
    a, b, c = Script("a", wait_for=3), Script("b", wait_for=3), Script("c")
    play(loops, a, b, c, starts={"c": 20})
    assert have_one_result(a, b, c)
    assert len(c.seen) == pytest.approx(100, abs=15)
    assert "waiting for 1 more member; here: a, b" in caplog.text


def test_members_that_do_not_come_are_an_error(loops):
    def program():
        with pytest.raises(RunError, match=r"not begun after 0\.1 min of waiting for 1 more"):
            Script("a", wait_for=2, options={"wait_minutes": 0.1})()

    loops.together(a=program)


@pytest.mark.extended
def test_a_late_member_joins_the_schedule_and_is_told_what_is_left(loops, caplog):
    a, b = Script("a", 40), Script("b", 40)
    play(loops, a, b, starts={"b": 2})
    assert have_one_result(a, b, is_partial=True)
    assert b.progress[25] > 0.45
    assert caplog.text.count("of the run is left; with wait_for=2") == 1


@pytest.mark.extended
def test_a_late_member_that_has_wait_for_is_not_advised_to_give_it(loops, caplog):
    play(loops, Script("a", 40), Script("b", 40, wait_for=2), starts={"b": 2})
    assert "of the run is left\n" in caplog.text
    assert "with wait_for" not in caplog.text


@pytest.mark.extended
def test_members_behind_nats_share_one_progress_through_a_host(loops):
    loops.host("a", 0.1), loops.host("b", 0.3)
    start = add_host(loops)
    a, b = Script("a", wait_for=2), Script("b", wait_for=2)
    loops.world.loop.call_at(0.1, start)
    play(loops, a, b)
    assert have_one_result(a, b)
    assert (len(a.seen), len(b.seen)) == pytest.approx((150, 50), abs=12)


@pytest.mark.extended
def test_a_long_validation_skips_epochs_but_never_the_last(loops):
    a = Script("a", wait_for=2, options={"wait_minutes": 0.1})  # then it goes on without b
    b = Script("b", wait_for=2, after_epoch=lambda swarm, epoch: sleep(10))
    play(loops, a, b)
    assert have_one_result(a, b, is_partial=True)
    assert "b took no step from 20% to 100% of the run" in a.end["text"]
    assert b.epochs == [0, 4]


@pytest.mark.extended
def test_a_break_ends_the_run_for_all(loops):
    a, b, c = trio()
    b.after_epoch = lambda swarm, epoch: epoch == 1
    play(loops, a, b, c)
    assert have_one_result(a, b, c)
    assert max(a.progress) < 0.6


@pytest.mark.extended
def test_a_time_limit_ends_the_run_for_all(loops):
    a, b, c = trio(batches=1000)
    a.options = {"minutes": 0.03}
    assert play(loops, a, b, c) < 4
    assert have_one_result(a, b, c)


@pytest.mark.extended
def test_an_exception_is_an_absence_and_the_end_is_partial(loops):
    a, b, c = trio()
    c.after_epoch = lambda swarm, epoch: 1 / 0

    async def failing():
        with pytest.raises(ZeroDivisionError):
            await loops.run("c", c)

    assert play(loops, a, b, meanwhile=failing) < 6
    assert have_one_result(a, b, is_partial=True)
    assert len(a.seen) == pytest.approx(140, abs=10)
    assert "the result is partial, as c did not sign it" in a.partial


@pytest.mark.extended
@pytest.mark.parametrize("loses_state", [False, True])
def test_the_others_pause_until_a_large_member_is_back(loops, caplog, loses_state):
    options = {"checkpoint_every_s": 1.0}
    large, small = Script("a", 60, 5, 2, options), Script("b", 5, 5, 2)

    async def crash():
        await asyncio.sleep(2.5)
        loops.world.kill(loops.host("a"))
        if loses_state:
            loops.world.wipe(loops.host("a"))
        await asyncio.sleep(60)
        await loops.run("a", large)

    play(loops, large, small, meanwhile=crash)
    assert have_one_result(large, small)
    assert "paused until a is back" in caplog.text
    assert len(small.seen) < 1000
    assert 50 < len(large.seen) < 230


@pytest.mark.extended
def test_the_others_give_up_on_a_large_member(loops):
    large, small = Script("a", 60, 5, 2), Script("b", 5, 5, 2, {"wait_minutes": 0.2})
    loops.world.loop.call_at(1, loops.world.kill, loops.host("a"))
    play(loops, large, small)
    assert have_one_result(small, is_partial=True)
    assert small.end["share"] < 0.5


def again(loops, *rounds):
    """Run groups of scripts one after another."""

    async def in_turn():
        for scripts in rounds:
            await asyncio.gather(*(loops.run(one.name, one) for one in scripts))

    return play(loops, meanwhile=in_turn)


@pytest.mark.extended
def test_scripts_that_resume_a_finished_run_begin_the_next_one(loops):
    first, second = [Script(name, wait_for=2) for name in "ab"], trio()
    for one in second:
        one.options = {"resume": True}
    again(loops, first, second)
    assert have_one_result(*second)
    assert [one.end["run"] for one in second] == [2, 2, 2]
    assert second[0].epochs == [0, 1, 2, 3, 4]


@pytest.mark.extended
def test_a_partial_end_is_completed_when_all_start_again(loops):
    first, second = trio(), trio()
    loops.world.loop.call_at(1, loops.world.kill, loops.host("c"))
    again(loops, first, second)
    assert have_one_result(*first[:2], is_partial=True)
    assert have_one_result(*second)
    assert (second[0].end["run"], second[0].epochs) == (1, [2, 3, 4])
    assert len(second[2].seen) > 40


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"next_run": True}, {"resume": False}])
def test_a_partial_end_can_be_left_behind(loops, options):
    second = [Script(name, wait_for=2, options=options) for name in "ab"]
    loops.world.loop.call_at(1, loops.world.kill, loops.host("c"))
    again(loops, trio(), second)
    assert have_one_result(*second)
    assert (second[0].end["run"], second[0].epochs) == (2, [0, 1, 2, 3, 4])


def fails_after(number):
    def script():
        with pytest.raises(ZeroDivisionError):
            Script("a", after_epoch=lambda swarm, epoch: epoch == number and 1 / 0)()
        forget_earlier_joins()

    return script


@pytest.mark.parametrize(
    ("epoch", "count", "options", "steps"),
    [
        (4, 5, {"resume": False}, 100),
        (4, 6, {}, 120),
        (2, 2, {"next_run": True}, 40),
        (2, 6, {}, 60),
    ],
)
def test_a_failed_run_does_not_cut_a_changed_one_short(loops, epoch, count, options, steps):
    second = Script("a", count=count, options=options)
    loops.together(a=lambda: (fails_after(epoch)(), second()))
    assert len(second.seen) == steps


def test_a_restart_with_only_the_remaining_epochs_is_refused(loops):
    def program():
        fails_after(2)()
        with pytest.raises(ConfigError, match="planned with 100 batches, but these epochs have 40"):
            Script("a", count=2)()
        return len(Script("a", options={"resume": True})().seen)

    assert loops.together(a=program) == [40]


@pytest.mark.extended
def test_a_small_member_pauses_while_a_large_one_stalls(loops, caplog):
    large = Script("a", wait_for=2, after_epoch=lambda swarm, epoch: epoch == 0 and sleep(12))
    small = Script("b", 4, wait_for=2)
    play(loops, large, small)
    assert have_one_result(large, small)
    assert len(large.seen) > 70
    assert "paused until a trains again" in caplog.text


def test_a_member_that_comes_during_the_seal_gets_an_error(loops):
    def late():
        sleep(4)
        with pytest.raises(RunError, match="has none of its training"):
            Script("b", 200)()

    first = Script("a", after_epoch=lambda swarm, epoch: epoch == 4 and sleep(8))
    loops.together(a=first, b=late)


def test_a_step_after_the_last_batch_enters_the_result(loops):
    def program():
        weights = np.zeros(1)
        with join(weights) as swarm:
            for epoch in swarm.epochs(3, range(10)):
                steps = len(list(epoch))
                weights = swarm.mix(weights + steps, steps)
        return swarm.result().item()

    assert loops.together(a=program) == [30]


@pytest.mark.extended
def test_a_loop_without_epochs_is_named_and_holds_nobody_up(loops, caplog):
    loops.host("a", 0.4), loops.host("b", 0.4)
    a = Script("a")

    def plain():
        weights = np.zeros(5, np.float32)
        with join(weights, name="b") as swarm:
            for _ in range(120):
                weights = swarm.mix(weights + 1)

    play(loops, a, meanwhile=lambda: loops.run("b", plain))
    assert have_one_result(a)
    assert len(a.seen) == 100
    assert "b trains without epochs, so its weights are mixed into this run" in caplog.text


@pytest.mark.parametrize(
    ("options", "arguments", "sentence"),
    [
        ({}, {"count": 0}, "count is 0, expected a number of epochs"),
        ({}, {"count": 2.5}, "count is 2.5"),
        ({}, {"loader": iter([1])}, "has no length; use swarm.steps"),
        ({}, {"loader": []}, "have 0 batches"),
        ({}, {"wait_for": 257}, "expected 1 to 256 members"),
        ({}, {"each_step": 0.1}, "each_step is float, expected a scheduler"),
        ({"result": "best"}, {}, "leave out result="),
        ({"seal": False}, {}, "needs seal = true"),
        ({"fault_model": "byzantine"}, {}, "in robust mode"),
        ({"train": {"weighting": "equal"}}, {}, "withholds; use swarm.steps"),
    ],
)
def test_what_cannot_work_gets_one_sentence(loops, options, arguments, sentence):
    def program():
        with join(np.zeros(2), **options) as swarm, pytest.raises(ConfigError, match=sentence):
            swarm.epochs(**{"count": 2, "loader": [1, 2]} | arguments)

    loops.together(a=program)


def test_progress_without_epochs_is_no_silent_zero(loops):
    def program():
        with join(np.zeros(2)) as swarm:
            assert swarm.progress == 0  # a `LambdaLR` asks when it is built
            swarm.mix(np.ones(2))
            with pytest.raises(ConfigError, match=r"needs a loop over swarm\.epochs"):
                _ = swarm.progress

    loops.together(a=program)


@pytest.mark.extended
def test_the_status_tells_the_epoch_and_the_time_left(loops):
    told = []
    a = Script("a", 100, after_epoch=lambda swarm, _: told.append(swarm.status()["progress"]))
    play(loops, a)
    assert told[1]["outlook"] in ("epoch 3 of 5, about 6 s left", "epoch 3 of 5, about 7 s left")


def test_a_kill_between_two_hand_overs_loses_no_step_of_the_plan(loops):
    first, second = (Script("a", 60, options={"checkpoint_every_s": 1.0}) for _ in range(2))
    loops.world.loop.call_at(4.5, loops.world.kill, loops.host("a"))
    again(loops, [first], [second])
    assert len(second.seen) < 200
    assert second.result[0] == pytest.approx(300, abs=1)


def test_next_run_in_a_repeated_command_does_not_drop_an_unfinished_run(loops, caplog):
    second = Script("a", options={"next_run": True})
    loops.together(a=lambda: (fails_after(2)(), second()))
    assert (second.end["run"], second.epochs) == (1, [3, 4])
    assert "run 1 has not ended, so it goes on" in caplog.text


@pytest.mark.extended
def test_the_wait_for_an_absent_member_counts_from_its_departure(loops):
    loops.host("a", 0.5), loops.host("b", 0.5)
    small = Script("b", 4, 5, 2, {"wait_minutes": 0.2})
    large = Script("a", 10, 5, 2)

    async def away_for_a_moment():
        with pytest.raises(ZeroDivisionError):
            await loops.run("a", replace(large, after_epoch=lambda _, epoch: epoch == 3 and 1 / 0))
        assert loops.world.loop.time() > 12
        await asyncio.sleep(5)
        await loops.run("a", large)

    play(loops, small, meanwhile=away_for_a_moment)
    assert have_one_result(large, small)
    assert small.end["share"] == 1


@pytest.mark.extended
def test_counts_that_a_host_still_holds_do_not_shorten_a_fresh_start(loops):
    devices = [loops.host(name, 0.2) for name in "ab"]
    loops.world.loop.call_at(0.1, add_host(loops))
    for device in devices:
        loops.world.loop.call_at(10, loops.world.kill, device)
    first, second = ([Script(n, 10, 5, 2, {"resume": False}) for n in "ab"] for _ in range(2))
    again(loops, first, second)
    assert min(len(one.seen) for one in first) > 20
    assert have_one_result(*second)
    assert sum(len(one.seen) for one in second) >= 100
