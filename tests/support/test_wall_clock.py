"""Durations and dates from clocks of which one may be wrong."""

import pytest

from p2pfl.support.wall_clock import elapsed_s, likeliest

NOW, DAY = 1.8e9, 86_400


@pytest.mark.parametrize(
    ("since", "now", "elapsed"),
    [(NOW - DAY, NOW, DAY), (60, 90, 30), (60, NOW, -1), (NOW, 60, -1), (NOW + DAY, NOW, -1)],
)
def test_no_duration_spans_the_setting_of_a_clock(since, now, elapsed):
    assert elapsed_s(since, now, unknown=-1) == elapsed


@pytest.mark.parametrize("wrong", [60, NOW - 30 * DAY, NOW + 30 * DAY, float("inf")])
@pytest.mark.parametrize("right", [1, 2, 3])
def test_one_wrong_clock_changes_no_date(wrong, right):
    assert likeliest([wrong, *[NOW] * right], NOW + 5) == NOW


def test_clocks_that_were_never_set_give_no_date():
    assert likeliest([60, 70], NOW) is None
