"""The measure of a node's stalls, and what packets say of them."""

import pytest

from p2pfl.core.lateness import (
    TIMER_S,
    Lateness,
    claimed_stalls,
    is_due_to_stalls,
    is_recovering,
    overlap_s,
)


def test_a_stall_counts_once_even_if_it_is_read_before_the_timer_fires():
    lateness = Lateness()
    lateness.start_timer(0.0, TIMER_S)
    assert lateness.stalled_s(3.2) == pytest.approx(3.0)
    lateness.stop_timer(3.2)
    assert lateness.stalled_s(100.0) == pytest.approx(3.0)


def test_usual_delays_are_no_stalls_and_add_nothing_to_packets():
    lateness, now = Lateness(), 0.0
    for _ in range(100):
        assert lateness.start_timer(now, TIMER_S) == TIMER_S
        lateness.stop_timer(now := now + TIMER_S + 0.03)
    assert (lateness.stalled_s(now), lateness.extensions(now)) == (0, {})


def test_a_peer_reads_recent_stalls_by_its_own_clock():
    lateness = Lateness()
    lateness.start_timer(0.0, TIMER_S)
    lateness.stop_timer(1.2)
    stalls = claimed_stalls(lateness.extensions(1.7), 500.0)
    assert stalls == ((498.5, 499.5),)
    assert overlap_s(stalls, 499.0, 500.0) == 0.5
    assert is_recovering(stalls, 500.0)
    assert not is_recovering(stalls, 500.6)
    assert lateness.extensions(4.0) == {}


def test_a_sleep_of_days_fits_into_a_packet():
    lateness = Lateness()
    lateness.start_timer(0.0, TIMER_S)
    [stall] = claimed_stalls(lateness.extensions(1e6), 0.0)
    assert stall.began < -60


@pytest.mark.parametrize("data", [b"", b"abc", bytes(4000)])
def test_a_malformed_list_of_stalls_counts_as_none(data):
    assert claimed_stalls({"stalls": data}, 0.0) == ()


@pytest.mark.parametrize(
    ("seconds", "stalled_s", "expected"),
    [(3.1, 3.0, True), (0.0, 0.0, False), (0.4, 0.1, False), (12.0, 10.0, False)],
)
def test_stalls_explain_a_transfer_only_if_little_of_it_is_left(seconds, stalled_s, expected):
    assert is_due_to_stalls(seconds, stalled_s) == expected
