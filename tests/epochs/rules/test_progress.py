"""The progress that follows from the updates which a member holds, and who falls short."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.epochs.rules.model.update import LogEntry
from p2pfl.epochs.rules.plan.progress import (
    DONE,
    STARTS_PER_INCARNATION,
    SwarmProgress,
    TimeLeft,
    Work,
    work_of,
)
from p2pfl.epochs.rules.plan.seats import MEMBERS_MAX, Seat, SeatTable
from p2pfl.epochs.rules.plan.shortfall import in_sight, shortfall, taken_up


def seat(number, plan, **given):
    return Seat(f"{number:08x}", 1, "", f"n{number}", 1, plan)._replace(**given)


def member(own, *others):
    """The view of the first of these; each is a `Work`."""
    return SwarmProgress(own.seat.key, {one.seat.key: one for one in (own, *others)})


def at(share):
    return int(share * DONE)


@given(st.integers(1, 2**40), st.floats(0, 1))
def test_a_lone_member_gets_its_own_count_back(plan, share):
    alone, batches = member(Work(seat(1, plan))), int(plan * share)
    alone.count(batches)
    assert alone.value() * plan // DONE == batches


def test_batches_count_by_the_plan_of_their_member():
    small = member(Work(seat(1, 10), 200), Work(seat(2, 100), 10))
    assert small.value() / DONE == pytest.approx((10 * 200 + 100 * 10) / (10**2 + 100**2))
    assert small.value(further=small.batches_left) == DONE > small.value(small.batches_left - 1)


def test_a_newcomer_lets_the_progress_stand_still_and_joins_it_there():
    late = member(Work(seat(2, 100)), Work(seat(1, 100), 50, at(0.5)))
    assert late.value() == late.value(further=50) == DONE // 2 < late.value(51)


def test_a_tiny_member_that_began_alone_does_not_move_a_large_one():
    tiny, large = Work(seat(1, 10), 9, at(0.9)), Work(seat(2, 100))
    assert member(large, tiny).value() / DONE < 0.01
    assert member(tiny, large).value() / DONE == pytest.approx(0.9)


def test_a_restart_from_an_old_checkpoint_does_not_hide_the_later_steps():
    one = seat(1, 100)
    before = LogEntry(one.key, STARTS_PER_INCARNATION, 9, 1, 100, 60, at(0.6), at(0.1), at(0.5))
    greeting = LogEntry(one.key, 2 * STARTS_PER_INCARNATION, 1, 1, 100, 0, at(0.1))
    work = work_of({one.key: one}, [before, greeting])[one.key]
    assert work[1:5] == (60, at(0.6), at(0.1), at(0.5))


def test_half_of_the_weight_is_enough_to_go_on():
    assert member(Work(seat(1, 10)), Work(seat(2, 10))).has_half(())
    smaller = member(Work(seat(1, 10)), Work(seat(2, 11)))
    assert not smaller.has_half(())
    assert smaller.has_half({"00000002"})


def test_batches_that_no_update_will_have_stop_counting():
    progress = member(Work(seat(1, 100), 25))
    progress.count(10)
    assert (progress.own.batches, progress.unsent) == (35, 10)
    progress.drop()
    assert (progress.value(), progress.unsent) == (DONE // 4, 0)


def test_at_least_holds_the_schedule_back_for_the_slowest():
    fast, slow = Work(seat(1, 100, at_least=0.5), 300), Work(seat(2, 100), 10)
    for view in member(fast, slow), member(slow, fast):
        assert view.value() / DONE == pytest.approx(0.2)
        assert view.held_back_by == slow.seat
    assert member(fast, slow._replace(batches=50)).value() == DONE


@pytest.mark.parametrize(
    ("plan", "batches", "reached"),
    [((10, 80), 640, 0.8), ((20, 20), 160, 0.4)],
    ids=["smaller batches", "more epochs"],
)
def test_a_restart_with_another_plan_keeps_the_epochs_that_are_done(plan, batches, reached):
    now = seat(1, 0, incarnation=2, epochs=plan[0], epoch_batches=plan[1])
    before = LogEntry(now.key, STARTS_PER_INCARNATION, 5, 10, 20, 160, at(0.8), is_last=True)
    work = work_of({now.key: now}, [before])[now.key]
    assert (work.batches, work.reached / DONE) == (batches, pytest.approx(reached))
    assert not work.has_stopped


def test_the_work_of_a_member_that_has_lost_its_state_goes_to_its_successor():
    seats = SeatTable([seat(1, 100, successor="00000002"), seat(2, 100)]).seats
    entries = [LogEntry(key, 0, 1, batches=30) for key in seats]
    assert {key: one.batches for key, one in work_of(seats, entries).items()} == {"00000002": 60}


def test_the_roster_is_bounded_and_keeps_the_newest_seat():
    assert len(SeatTable(seat(number, 10) for number in range(300)).seats) == MEMBERS_MAX
    seats = [seat(1, 10), seat(1, 5, incarnation=2), seat(2, 10)]
    assert (
        SeatTable(seats).digest == SeatTable(seats[::-1] * 2).digest == SeatTable(seats[1:]).digest
    )


@pytest.mark.parametrize(
    ("batches", "reached", "idle", "progress", "sentence"),
    [
        (11, 1, (0, 0), 1, ""),
        (9, 1, (0, 0), 1, "n1 took only 9 of its 100 steps"),
        (9, 0.3, (0, 0), 0.3, ""),
        (50, 1, (0.2, 0.7), 1, ""),
        (30, 1, (0.05, 0.7), 1, "n1 took no step from 5% to 70% of the run"),
        (30, 1, (0.2, 0.95), 1, "n1 took no step from 20% to 95% of the run"),
        (70, 0.7, (0, 0), 1, "n1 took no step from 70% to 100% of the run"),
        (80, 0.8, (0, 0), 1, ""),
    ],
)
def test_a_member_falls_short_by_little_work_or_a_late_absence(
    batches, reached, idle, progress, sentence
):
    work = Work(seat(1, 100), batches, at(reached), *map(at, idle))
    assert shortfall(work, at(progress)) == sentence


@pytest.mark.parametrize(
    ("batches", "is_one_step", "is_short"),
    [(100, True, False), (20, True, True), (100, False, True)],
)
def test_the_batches_of_one_long_step_are_no_absence(batches, is_one_step, is_short):
    second = member(Work(seat(2, 100)), Work(seat(1, 100), 160, at(0.8)))
    second.count(batches, is_one_step=is_one_step)
    assert ("took no step from 0%" in shortfall(second.own, DONE)) == is_short


def test_only_an_absence_that_goes_on_is_warned_of():
    away = Work(seat(1, 100), 20, at(0.2))
    assert in_sight(away, at(0.45), 0) == "n1 has taken no step since 20% of the run"
    assert not in_sight(away, at(0.35), 0)
    assert not in_sight(away._replace(reached=at(0.5), idle_until=at(0.5)), at(0.5), 0)
    assert not in_sight(Work(seat(1, 100)), at(0.5), known_since=at(0.5))


def test_a_partial_run_goes_back_to_where_it_lost_a_member():
    work = [Work(seat(1, 100), 175, DONE), Work(seat(2, 100), 25, DONE, at(0.25), at(0.95))]
    by_key = {one.seat.key: one for one in work}
    entries = taken_up(by_key, [], signers=by_key)
    again = work_of({key: one.seat for key, one in by_key.items()}, entries)
    assert member(*again.values()).value() == DONE // 4
    assert not any(shortfall(one, DONE // 4) for one in again.values())


def test_the_time_left_forgets_the_jump_at_a_return():
    time_left = TimeLeft(0.0)
    time_left.record(0.0, 0.9)
    assert time_left.seconds(0.0, 0.9) is None
    for now in range(1, 11):
        time_left.record(now, 0.5 - now / 100)
    assert time_left.seconds(10, 0.4) == pytest.approx(40)
