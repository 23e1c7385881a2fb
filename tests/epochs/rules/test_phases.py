"""The phases of a member in a run by epochs."""

from functools import partial

import numpy as np
import pytest

from p2pfl.epochs.rules.plan.phases import BEFORE_END, Course, Phase


def end(course, reason="all epochs are done", *, gives_up=False, is_alone=False):
    course.on_end(reason, has_given_up=gives_up, has_finished_alone=is_alone)


USUAL_WAY = [
    (lambda course: course.on_wait("waiting for 1 more member"), Phase.GATHERING),
    (Course.on_met, Phase.GATHERING),
    (lambda course: course.on_wait(""), Phase.TRAINING),
    (lambda course: course.on_wait("paused until b is back"), Phase.PAUSED),
    (lambda course: course.on_wait(""), Phase.TRAINING),
    (partial(Course.on_last_updates, has_all=False), Phase.TRAINING),
    (end, Phase.CLOSING),
    (partial(Course.on_last_updates, has_all=True), Phase.SEALING),
    (end, Phase.SEALING),
    (Course.on_seal, Phase.SEALED),
    (partial(Course.on_last_updates, has_all=False), Phase.SEALED),
    (partial(Course.on_last_updates, has_all=True), Phase.SEALED),
    (lambda course: course.on_leave("the run has ended"), Phase.DONE),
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
        assert course.shares_updates == (phase not in (Phase.SEALED, Phase.DONE))
    assert course.last_words == "the run has ended"


@pytest.mark.parametrize("phase", [Phase.GATHERING, Phase.TRAINING, Phase.PAUSED])
def test_the_end_stops_every_wait_and_keeps_its_first_reason(phase):
    course = course_in(phase)
    end(course, "b stayed away", gives_up=True)
    end(course)
    course.on_wait("paused until b is back")
    assert (course.phase, course.waiting) == (Phase.CLOSING, "")
    assert (course.ending, course.has_given_up) == ("b stayed away", True)


def test_a_member_that_returns_before_the_seal_is_waited_for():
    course = course_in(Phase.SEALING)
    course.on_last_updates(has_all=False)
    assert course.phase is Phase.CLOSING


def test_a_late_member_takes_the_seal_without_the_last_updates():
    course = course_in(Phase.CLOSING)
    course.on_seal()
    assert course.phase is Phase.SEALED


def test_a_swarm_that_cannot_seal_is_done_and_still_answers_with_its_updates():
    course = course_in(Phase.SEALING)
    course.on_leave("no model is sealed")
    assert (course.phase, course.shares_updates) == (Phase.DONE, True)


def test_a_member_that_has_finished_alone_keeps_its_model_from_those_that_it_finds_later():
    course = course_in(Phase.TRAINING)
    end(course, is_alone=True)
    end(course)
    assert course.has_finished_alone
    assert not course.shares_updates


def test_the_members_must_meet_again_in_the_next_run():
    course = course_in(Phase.TRAINING)
    course.on_next_run()
    course.on_wait("waiting for 1 more member")
    assert (course.phase, course.has_begun) == (Phase.GATHERING, False)


@pytest.mark.parametrize("phase", [Phase.GATHERING, Phase.PAUSED, Phase.CLOSING])
def test_nothing_follows_a_failure(phase):
    course = course_in(phase)
    course.on_failure("check the line")
    assert (course.last_words, course.shares_updates) == ("check the line", False)
    for event, _ in USUAL_WAY:
        event(course)
        assert (course.phase, course.waiting) == (Phase.FAILED, "check the line")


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
            if course.phase is Phase.TRAINING:
                assert (course.has_begun, course.waiting) == (True, "")
