"""The factor by which a node makes up for learning rates that decay apart."""

import math
import struct

import pytest

from p2pfl.core.update.schedule import FACTOR_MAX, SharedSchedule


def at_rate(rate, peak=1.0):
    schedule = SharedSchedule(peak)
    schedule.on_steps(5, rate)
    schedule.on_update()
    return schedule


def meet(**schedules):
    for name, own in schedules.items():
        for peer in schedules.keys() - {name}:
            own.on_peer(peer, schedules[peer].extensions(0.0), 0.0)


def test_all_move_as_if_at_the_mean_share_of_their_own_peaks():
    nodes = {"a": at_rate(0.2), "b": at_rate(0.4), "c": at_rate(9.0, peak=10.0)}
    meet(**nodes)
    assert [node.factor(nodes) for node in nodes.values()] == pytest.approx([2.5, 1.25, 5 / 9])


def test_constant_rates_stay_as_they_are_however_unequal():
    anna = at_rate(0.1, peak=0.0)
    meet(a=anna, b=at_rate(1e-4, peak=0.0))
    assert anna.factor(["b"]) == 1


def test_equal_schedules_need_no_factor_although_the_news_is_a_cycle_old():
    anna = at_rate(0.75)
    meet(a=anna, b=at_rate(0.75))
    anna.on_steps(5, 0.25)
    anna.on_update()
    assert anna.factor(["b"]) == 1


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        ((0.5, 0.5), (1, 1)),
        ((0.3, 0.5), (1, 1)),
        ((0.1, 0.6), (2, 2 / 3)),
        ((0.6, 0.2), (2 / 3, 2)),
    ],
)
def test_twice_the_steps_make_up_for_half_the_level_and_no_more(rates, expected):
    fast, slow = at_rate(1.0), at_rate(1.0)
    meet(a=fast, b=slow)
    for schedule, steps, rate in zip((fast, slow), (20, 10), rates, strict=True):
        schedule.on_steps(steps, rate)
        schedule.on_update()
    meet(a=fast, b=slow)
    assert (fast.factor(["b"]), slow.factor(["a"])) == pytest.approx(expected)


def test_the_factor_is_bounded_and_never_leads_above_the_own_peak():
    anna = at_rate(0.001)
    meet(a=anna, b=at_rate(1.0))
    assert anna.factor(["b"]) == FACTOR_MAX
    anna.on_steps(5, 0.8)  # it was warming up
    anna.on_update()
    assert anna.factor(["b"]) == pytest.approx(1 / 0.8)


def test_a_peer_that_has_left_or_stopped_training_no_longer_counts():
    anna, ben = at_rate(1.0), at_rate(0.0)
    meet(a=anna, b=ben)
    assert anna.factor(["b"]) == 0.5
    assert anna.factor([]) == 1
    meet(a=anna, b=ben)
    anna.on_steps(1, 1.0)
    anna.on_peer("b", ben.extensions(60.0), 60.0)
    assert anna.factor(["b"]) == 1


@pytest.mark.parametrize("data", [b"x", *(struct.pack("<fQ", v, 5) for v in (math.nan, -1.0, 1e9))])
def test_an_impossible_level_is_ignored(data):
    anna = at_rate(0.5)
    anna.on_peer("b", {"level": data}, 0.0)
    assert anna.factor(["b"]) == 1
