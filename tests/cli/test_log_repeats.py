"""A lasting fault takes few lines of a node's log."""

import logging

from p2pfl.cli.log_repeats import RepeatFilter


def logged(*warnings):
    repeats = RepeatFilter(iter(at for at, _ in warnings).__next__)
    fields = ({"levelno": logging.WARNING, "msg": "%s", "args": (text,)} for _, text in warnings)
    return [one.getMessage() for one in map(logging.makeLogRecord, fields) if repeats.filter(one)]


def test_a_lasting_warning_is_repeated_ever_more_rarely_with_its_count():
    lines = logged(*((at, "100% full") for at in range(0, 10_000, 10)))
    counts = 7, 13, 25, 49, 97, 193, 385, 745
    assert lines == ["100% full", *(f"100% full ({count} times so far)" for count in counts)]


def test_another_warning_and_one_that_returns_after_hours_are_new():
    assert logged((0, "a"), (1, "b"), (2, "a"), (9000, "a")) == ["a", "b", "a"]
