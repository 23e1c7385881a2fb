"""Timeouts, rate limits, and the pacing of training and checkpoints."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.config import NodeConfig, TrainConfig
from p2pfl.core.limits import (
    BURST_S,
    DOUBLINGS,
    FREE_PER_ADDRESS,
    CheckpointPace,
    ContactBackoff,
    RateLimiter,
    StepController,
    TokenBucket,
)
from p2pfl.core.links.links import PeerRtt, PeerTimes, RttEstimator

RATE = 1e6


# --- round-trip times ----------------------------------------------------------------------------


def test_the_timeout_follows_the_rtt_and_doubles_once_after_misses():
    rtt = RttEstimator()
    assert rtt.timeout_s() == 0
    for _ in range(50):
        rtt.on_reply(0.1)
    assert rtt.timeout_s() == pytest.approx(0.4, rel=1e-3)
    for _ in range(5):
        rtt.on_timeout()
        assert rtt.timeout_s() == pytest.approx(0.8, rel=1e-3)
    rtt.on_reply(0.1)
    assert rtt.timeout_s() == pytest.approx(0.4, rel=1e-3)
    for seconds in (0.1, 1.0) * 20:
        rtt.on_reply(seconds)
    assert rtt.timeout_s() > 2, "jitter lengthens the timeout"


def test_a_new_peer_gets_the_longest_known_timeout_with_backoff():
    times = PeerTimes(limit=10)
    assert times.timeout_s("new", whole=True) == 0
    times.of("fast").whole.on_reply(0.1)
    times.of("slow").whole.on_reply(1.0)
    assert times.timeout_s("fast", whole=True) < 0.5
    first = times.timeout_s("new", whole=True)
    assert first == times.timeout_s("slow", whole=True) >= 3
    assert times.timeout_s("new", whole=False) == 0
    for factor in (2, 4, 8, 16, 16):
        times.of("new").whole.on_timeout()
        assert times.timeout_s("new", whole=True) == pytest.approx(factor * first)


def test_the_rtt_table_is_bounded():
    times = PeerTimes(limit=5)
    for k in range(100):
        times.of(f"peer {k}").lag_cycles = 1.0
    assert times.of("peer 99").lag_cycles == 1
    assert times.of("peer 0") == PeerRtt()
    assert len(times._peers) == 5


def test_slowness_is_measured_against_the_median_peer_however_slow_the_others_are():
    times = PeerTimes(10)
    assert times.slowness("fast 0") == 1
    for number in [*range(5)] * 2:
        times.of(f"fast {number}").whole.on_reply(0.01)
        times.of(f"slow {number}").whole.on_reply(1e6)
    assert times.slowness("fast 0") == times.slowness("stranger") == 1
    assert times.slowness("slow 0") == pytest.approx(1e8)


def test_a_peer_on_a_slow_line_counts_as_slower_only_once_the_own_line_is_measured():
    times = PeerTimes(10, slow_bytes_per_s=1e6)
    times.of("peer").claimed_bandwidth = 1e4
    assert times.slowness("peer") == 1
    times.on_transfer("other", 1e7, 1.0)
    assert times.slowness("peer") > 100


# --- bandwidth -----------------------------------------------------------------------------------


@given(st.lists(st.tuples(st.floats(0, 5), st.integers(1, 200_000)), min_size=1, max_size=60))
def test_traffic_in_any_interval_is_bounded_by_rate_burst_and_one_piece(steps):
    now, total, moves = 0.0, 0, [(0.0, 0)]
    bucket = TokenBucket(RATE, now)
    for pause_s, piece in steps:
        now += pause_s
        bucket.charge(total, now)
        now += bucket.debt_s()
        total += piece
        bucket.charge(total, now)
        moves.append((now, total))
    for place, (begin, before) in enumerate(moves):
        for end, after in moves[place:]:
            assert after - before <= RATE * (end - begin + BURST_S) + 200_000 + 1


@given(st.integers(0, 10**9), st.floats(0, 1e6))
def test_waiting_for_the_debt_time_clears_the_debt(moved, now):
    bucket = TokenBucket(RATE, now)
    bucket.charge(moved, now)
    bucket.charge(moved, now + bucket.debt_s())
    assert bucket.debt_s() == pytest.approx(0, abs=1e-6)


def test_a_greedy_sender_gets_the_configured_rate():
    now, total, bucket = 0.0, 0, TokenBucket(RATE, 0.0)
    while now < 100:
        bucket.charge(total, now)
        if bucket.debt_s() == 0:
            total += 65_536
        now += 0.01
    assert total == pytest.approx(100 * RATE, rel=0.02)


def test_a_reservation_delays_the_next_exchange_until_it_expires_or_is_refunded():
    bucket = TokenBucket(RATE, 0.0)
    assert bucket.wait_s(0.0) == 0
    bucket.reserve(8_000_000, 0.0)
    assert bucket.wait_s(0.0) == pytest.approx(8 - BURST_S)
    assert bucket.wait_s(5.0) == pytest.approx(3 - BURST_S)
    assert bucket.wait_s(8.0) == 0, "an unused reservation expires"
    bucket.reserve(8_000_000, 7.5)
    assert bucket.wait_s(7.5) == pytest.approx(8.5 - BURST_S)
    bucket.refund(16_000_000, 7.5)
    for _ in range(10):
        assert bucket.wait_s(7.5) == 0, "small ones do not wait for each other"
        bucket.reserve(50_000, 7.5)


# --- request rates -------------------------------------------------------------------------------


def allowed(rates: RateLimiter, key: str, times: list[float]) -> int:
    return sum(rates.allows(key, now) for now in times)


def test_a_burst_of_twice_the_rate_passes_and_then_the_rate_is_sustained():
    rates = RateLimiter(per_s=10, limit=8)
    assert allowed(rates, "a", [0.0] * 50) == 20
    assert allowed(rates, "modest", [0.0]) == 1, "keys are independent"
    assert allowed(rates, "a", [1.0] * 50) == 10
    assert allowed(rates, "a", [1 + k / 100 for k in range(1, 1001)]) == pytest.approx(100, abs=1)
    assert allowed(rates, "a", [1e6] * 100) == 20, "what is saved does not grow beyond the burst"


@pytest.mark.parametrize("per_s", [0.01, 0.3, 0.5, 0.9])
def test_a_rate_below_one_per_second_still_allows_requests(per_s):
    rates = RateLimiter(per_s=per_s, limit=8)
    assert rates.allows("a", 0.0)
    assert allowed(rates, "a", [k / per_s * 1.001 for k in range(1, 11)]) == 10


def test_the_rate_limiter_evicts_the_least_recently_used_key():
    rates = RateLimiter(per_s=1, limit=2)
    for key in ("a", "b"):
        assert allowed(rates, key, [0.0] * 5) == 2
    assert not rates.allows("a", 0.0)
    assert rates.allows("c", 0.0)
    assert not rates.allows("a", 0.0), "b was used least recently and is evicted"
    assert rates.allows("b", 0.0)


@given(st.lists(st.tuples(st.text(max_size=3), st.floats(0, 5)), max_size=60))
def test_any_keys_are_kept_within_the_limit_and_no_one_exceeds_burst_plus_rate(requests):
    rates, now, passed = RateLimiter(per_s=2, limit=4), 0.0, {}
    for key, pause in requests:
        now += pause
        passed[key] = passed.get(key, 0) + rates.allows(key, now)
        assert len(rates._buckets) <= 4
    if len(passed) <= 4:
        assert all(count <= 4 + 2 * now for count in passed.values())


def test_requests_to_a_silent_address_share_one_backoff():
    backoff = ContactBackoff(FREE_PER_ADDRESS, limit=8)
    sent = [now for now in range(120) for _ in range(50) if backoff.allows("10.0.0.9:80", now)]
    assert sent == [0] * FREE_PER_ADDRESS + [1, 3, 7, *range(15, 120, 16)]
    assert backoff.allows("10.0.0.8:80", 100.0)
    late = [backoff.allows("10.0.0.9:80", 1e6 + second) for second in range(16)]
    assert late == [True] + [False] * 15


def test_an_incoming_message_allows_one_request_and_a_reply_clears_the_backoff():
    backoff = ContactBackoff(FREE_PER_ADDRESS, limit=8)
    for _ in range(FREE_PER_ADDRESS + DOUBLINGS):
        backoff.allows("10.0.0.9:80", 0.0)
    assert not backoff.allows("10.0.0.9:80", 0.5, last_heard=-1.0)
    assert [backoff.allows("10.0.0.9:80", 0.5, last_heard=0.2) for _ in range(3)] == [1, 0, 0]
    backoff.answered("10.0.0.9:80")
    assert all(backoff.allows("10.0.0.9:80", 0.0) for _ in range(50))


def test_unanswered_addresses_are_forgotten_beyond_the_limit():
    backoff = ContactBackoff(FREE_PER_ADDRESS, limit=2)
    for address in "abc":
        assert all(backoff.allows(address, 0.0) for _ in range(FREE_PER_ADDRESS))
    assert not backoff.allows("c", 0.0)
    assert backoff.allows("a", 0.0)


# --- the pace of training ------------------------------------------------------------------------


def pace(*took: tuple[int, float], **options: float) -> StepController:
    """After cycles of so many steps and seconds."""
    found = StepController(TrainConfig(**options))
    for steps, seconds in took:
        found.record_cycle(steps, seconds)
    return found


@pytest.mark.parametrize(
    ("step_s", "expected"),
    [(0.0, 20), (0.005, 20), (0.0051, 20), (0.01, 10), (0.03, 3), (0.04, 2), (0.1, 1), (9.0, 1)],
)
def test_k_is_the_target_over_the_time_of_a_step_rounded_and_clamped(step_s, expected):
    assert pace().steps == 1, "the first cycle is one step, to measure"
    assert pace((4, 4 * step_s), cycle_target_s=0.1, steps_max=20).steps == expected


def test_devices_of_unequal_speed_take_similar_time_for_a_cycle():
    slow, fast = pace((1, 0.1), cycle_target_s=0.2), pace((1, 0.01), cycle_target_s=0.2)
    assert (slow.steps, fast.steps) == (2, 20)
    assert slow.steps * 0.1 == pytest.approx(fast.steps * 0.01)


def test_a_cold_first_cycle_is_forgotten_and_a_late_one_does_not_decide():
    assert pace((1, 2.0)).steps == 1
    assert pace((1, 2.0), (1, 0.005)).steps == 20
    held_up = [(1, 0.01), (1, 0.01), (1, 0.02)]
    assert pace(*held_up).steps == 8
    assert pace(*held_up, *[(1, 0.01)] * 10).steps == 10


@given(st.lists(st.tuples(st.integers(1, 100), st.floats(0, 1e6)), max_size=20))
def test_k_is_always_between_one_and_the_most_allowed(cycles):
    steps = pace(*cycles, steps_max=7).steps
    assert 1 <= steps <= 7
    assert isinstance(steps, int)


# --- the pace of checkpoints ---------------------------------------------------------------------

DAY_S = 86_400.0


def a_day(size: int, takes_s: float = 0.01, **config: float) -> tuple[list[float], CheckpointPace]:
    """The start times of one day's checkpoints, and their pacer."""
    pace, now, begun = CheckpointPace(NodeConfig(**config), size, 0.0), 0.0, []
    while (due := pace.due()) < DAY_S:
        begun.append(due)
        now = due + takes_s
        pace.record_write(due, now)
    return begun, pace


@pytest.mark.parametrize("size", [1_000, 1_700_000, 5_000_000, 10_000_000, 100_000_000])
def test_checkpoints_write_no_more_than_a_limit_that_is_set(size):
    begun, pace = a_day(size, checkpoint_bytes_per_day=3e9)
    values = 3 * size if pace.is_whole else size
    assert 4 * values * len(begun) <= 1.01 * 3e9
    pauses = [b - a for a, b in pairwise(begun)]
    assert max([begun[0], *pauses]) <= pace.loss_s() + 0.1
    assert (pace.loss_s() <= 600) == (size <= 5_200_000)


@pytest.mark.parametrize(
    ("size", "takes_s"), [(5_000_000, 0.1), (124_000_000, 5.0), (7_000_000_000, 150.0)]
)
def test_by_default_a_crash_costs_ten_minutes_at_most_whatever_the_model(size, takes_s):
    begun, pace = a_day(size, takes_s)
    assert max(b + takes_s - a for a, b in pairwise([0, *begun])) <= 600
    assert pace.loss_s() <= 600
    assert len(begun) < DAY_S / 250


def test_checkpoints_out_of_turn_put_off_the_next_by_ten_minutes_at_most():
    pace = CheckpointPace(NodeConfig(), 124_000_000, 0.0)
    for now in range(20):
        pace.record_write(now, now + 1)
    assert pace.due() < 600


def test_a_share_of_the_time_that_is_set_holds_beyond_ten_minutes():
    begun, _ = a_day(124_000_000, takes_s=100.0, checkpoint_share=0.05)
    assert begun[-1] - begun[-2] == pytest.approx(2000)


def test_checkpoints_take_a_twentieth_of_a_slow_disk_and_follow_a_short_interval():
    begun, _ = a_day(1_000, takes_s=20.0)
    assert len(begun) * 20 <= 0.051 * DAY_S
    begun, _ = a_day(5_000, checkpoint_every_s=0.5)
    assert begun[100] < 53
