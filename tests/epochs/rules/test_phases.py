"""The phases of a member in a run by epochs."""

from functools import partial

import numpy as np
import pytest

from p2pfl.epochs.rules.plan.phases import BEFORE_END, Course, MemberPhase


def end(course, reason="all epochs are done", *, gives_up=False, is_alone=False):
    course.on_end(reason, has_given_up=gives_up, has_finished_alone=is_alone)


USUAL_WAY = [
    (lambda course: course.on_wait("waiting for 1 more member"), MemberPhase.GATHERING),
    (Course.on_met, MemberPhase.GATHERING),
    (lambda course: course.on_wait(""), MemberPhase.TRAINING),
    (lambda course: course.on_wait("paused until b is back"), MemberPhase.PAUSED),
    (lambda course: course.on_wait(""), MemberPhase.TRAINING),
    (partial(Course.on_last_updates, has_all=False), MemberPhase.TRAINING),
    (end, MemberPhase.CLOSING),
    (partial(Course.on_last_updates, has_all=True), MemberPhase.SEALING),
    (end, MemberPhase.SEALING),
    (Course.on_seal, MemberPhase.SEALED),
    (partial(Course.on_last_updates, has_all=False), MemberPhase.SEALED),
    (partial(Course.on_last_updates, has_all=True), MemberPhase.SEALED),
    (lambda course: course.on_leave("the run has ended"), MemberPhase.DONE),
]


def course_in(phase):
    course, way = Course(), iter(USUAL_WAY)
    while course.phase is not phase:
        next(way)[0](course)
    return course


def test_a_member_goes_from_gathering_to_the_seal_and_shares_updates_until_then():
    course = Course()
    for event, phase in USUAL_WAY:
        event(course)
        assert course.phase is phase
        assert course.shares_updates == (phase not in (MemberPhase.SEALED, MemberPhase.DONE))
    assert course.last_words == "the run has ended"


@pytest.mark.parametrize("phase", [MemberPhase.GATHERING, MemberPhase.TRAINING, MemberPhase.PAUSED])
def test_the_end_stops_every_wait_and_keeps_its_first_reason(phase):
    course = course_in(phase)
    end(course, "b stayed away", gives_up=True)
    end(course)
    course.on_wait("paused until b is back")
    assert (course.phase, course.waiting) == (MemberPhase.CLOSING, "")
    assert (course.ending, course.has_given_up) == ("b stayed away", True)


def test_a_member_that_returns_before_the_seal_is_waited_for():
    course = course_in(MemberPhase.SEALING)
    course.on_last_updates(has_all=False)
    assert course.phase is MemberPhase.CLOSING


def test_a_late_member_takes_the_seal_without_the_last_updates():
    course = course_in(MemberPhase.CLOSING)
    course.on_seal()
    assert course.phase is MemberPhase.SEALED


def test_a_swarm_that_cannot_seal_is_done_and_still_answers_with_its_updates():
    course = course_in(MemberPhase.SEALING)
    course.on_leave("no model is sealed")
    assert (course.phase, course.shares_updates) == (MemberPhase.DONE, True)


def test_a_member_that_has_finished_alone_keeps_its_model_from_those_that_it_finds_later():
    course = course_in(MemberPhase.TRAINING)
    end(course, is_alone=True)
    end(course)
    assert course.has_finished_alone
    assert not course.shares_updates


def test_the_members_must_meet_again_in_the_next_run():
    course = course_in(MemberPhase.TRAINING)
    course.on_next_run()
    course.on_wait("waiting for 1 more member")
    assert (course.phase, course.has_begun) == (MemberPhase.GATHERING, False)


@pytest.mark.parametrize("phase", [MemberPhase.GATHERING, MemberPhase.PAUSED, MemberPhase.CLOSING])
def test_nothing_follows_a_failure(phase):
    course = course_in(phase)
    course.on_failure("check the line")
    assert (course.last_words, course.shares_updates) == ("check the line", False)
    for event, _ in USUAL_WAY:
        event(course)
        assert (course.phase, course.waiting) == (MemberPhase.FAILED, "check the line")


def test_no_order_of_events_resumes_training_or_sharing_after_the_end():
    rng = np.random.default_rng(0)
    events = [event for event, _ in USUAL_WAY] + [Course.on_next_run, partial(end, is_alone=True)]
    for _ in range(300):
        course = Course()
        for event in rng.choice(events, 12):
            was_sharing = course.shares_updates
            event(course)
            assert course.shares_updates <= was_sharing
            assert not (course.ending and course.phase in BEFORE_END)
            if course.phase is MemberPhase.TRAINING:
                assert (course.has_begun, course.waiting) == (True, "")
