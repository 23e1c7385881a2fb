"""Time counts once while any work runs, and not between."""

import pytest

from p2pfl.core.durations import Stopwatch


def test_work_that_overlaps_counts_once():
    watch = Stopwatch(iter([10, 11, 13, 17]).__next__)
    with watch, watch:
        pass
    assert watch.seconds == 7


def test_the_pause_after_failed_work_does_not_count():
    watch = Stopwatch(iter([10, 11, 50, 52]).__next__)
    with pytest.raises(KeyError), watch:
        raise KeyError
    with watch:
        pass
    assert watch.seconds == 3
