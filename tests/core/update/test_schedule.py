"""The rate by which the momentum and the correction divide, and who counts as idle."""

import math
import struct
from types import SimpleNamespace

import pytest

from p2pfl.core.update.schedule import Schedule, SharedSchedule
from p2pfl.core.update.stage import Factors, SwarmView
from p2pfl.core.wire.messages import Ack
from tests.core.world import make_request, normal

REQUEST = make_request(normal(4))


def divisor(schedule, rate, trainers=("peer",)):
    """Take an update at this rate."""
    factors = Factors()
    schedule.on_update(5, rate)
    schedule.adjust(factors, SwarmView(dict.fromkeys(trainers)))
    return factors.rate * rate


def after(*rates, saved=None, is_shared=True):
    schedule = Schedule(saved=saved, is_shared=is_shared, limit=8)
    for rate in rates:
        divisor(schedule, rate)
    return schedule


def hear(own, peer, body=REQUEST):
    told = peer if isinstance(peer, dict) else peer.extensions(body, None, 0.0)
    own.on_packet(SimpleNamespace(sender="peer", body=body, extensions=told), 0.0)


def test_both_ends_divide_by_the_higher_level_of_their_own_peaks():
    low, high = after(1, 0.001), after(10, 6)
    hear(low, high)
    hear(high, low)
    assert (divisor(low, 0.001), divisor(high, 6)) == pytest.approx((0.6, 6))


def test_the_highest_level_of_a_cycle_holds_until_there_is_news():
    own = after(1)
    hear(own, after(1, 0.8))
    hear(own, after(1, 0.3))
    assert [divisor(own, 0.2) for _ in range(2)] == pytest.approx([0.8, 0.8])
    hear(own, after(1, 0.3))
    assert divisor(own, 0.2) == pytest.approx(0.3)
    assert divisor(own, 0.2, trainers=()) == pytest.approx(0.2)


def test_constant_rates_stay_as_they_are_however_unequal():
    own = after(1e-4)
    hear(own, after(0.1))
    assert divisor(own, 1e-4) == 1e-4
    assert not own.is_idle


def test_rates_that_fall_in_step_divide_by_a_tenth_of_the_peak_at_least():
    own = after(1)
    hear(own, after(1, 1e-6))
    assert divisor(own, 1e-6) == pytest.approx(0.1)
    assert not own.is_idle


@pytest.mark.parametrize(
    "data", [b"", b"x", *(struct.pack("<fQ", v, 5) for v in (math.nan, -1, 9))]
)
def test_a_peer_without_a_level_may_be_at_its_peak_but_makes_nobody_idle(data):
    own = after(1)
    hear(own, {"level": data})
    assert divisor(own, 0.01) == pytest.approx(1)
    assert not own.is_idle


def test_a_schedule_that_is_not_shared_tells_nothing_and_divides_by_its_peak():
    own = after(1, is_shared=False)
    hear(own, after(1, 0.5))
    assert divisor(own, 0.01) == pytest.approx(1)
    assert own.extensions(REQUEST, None, 0.0) == {}


def test_a_node_is_idle_until_it_has_made_up_for_what_it_missed():
    own, peer = after(1), after(1)
    hear(own, peer)
    idle = []
    for rate in (0.11, 0, 0, 0, 0.3, 0.3):
        divisor(own, rate)
        hear(peer, own, Ack(0, 0))
        idle.append("peer" in peer.idle_peers)
    assert idle == [False, True, True, True, True, False]


@pytest.mark.parametrize(("rate", "peak"), [(0.19, 1), (0.01, 0.01), (0.6, 0.6)])
def test_a_restart_keeps_the_peak_only_if_the_rate_goes_on_where_it_was(rate, peak):
    saved = after(1, 0.2).rates
    assert after(saved=saved).rates == saved
    assert after(rate, saved=saved).rates == (rate, peak)


def test_what_was_learnt_is_outgrown_whenever_the_peak_has_doubled():
    own = after(saved=(0.0, 1.0))
    rates = 0.1, 0.15, 0.25, 0.4, 0.001, 0.4, 0.6
    assert [rate for rate in rates if own.on_update(5, rate)] == [0.25, 0.6]


def test_a_loops_rate_is_the_mean_of_an_updates_steps():
    rates = SharedSchedule()
    rates.on_steps(3, 1.0)
    rates.on_steps(1, 0.2)
    rates.on_update()
    rates.on_steps(1, 0.1)
    rates.on_update()
    assert (rates.rate, rates.peak) == pytest.approx((0.1, 0.8))


@pytest.mark.parametrize("tenth", [0.01, 0.1 * 0.1])
def test_a_step_to_a_tenth_is_not_idle_however_it_is_rounded(tenth):
    own = after(0.1)
    hear(own, after(0.1))
    divisor(own, tenth)
    assert not own.is_idle


@pytest.mark.parametrize(("now", "is_idle"), [(2.0, True), (60.0, False)])
def test_a_peer_that_has_stopped_stepping_makes_nobody_idle(now, is_idle):
    own, peer = after(1), after(1)
    peer.on_cycle(5, 1.0, 0.0, now=0.0)
    hear(own, peer.extensions(REQUEST, None, now))
    divisor(own, 0.01)
    assert own.is_idle == is_idle


@pytest.mark.parametrize("peers_rate", [0, 1])
def test_a_node_that_never_had_a_rate_is_idle_unless_its_peers_have_none_either(peers_rate):
    own = after(0)
    assert own.is_idle
    hear(own, after(peers_rate))
    assert own.is_idle == bool(peers_rate)


@pytest.mark.parametrize(("rate", "is_idle"), [(0.01, False), (0.0005, True)])
def test_a_peer_that_has_missed_its_peak_is_compared_by_its_rate(rate, is_idle):
    rates = SharedSchedule()
    rates.begin_anew("Adam")
    rates.on_steps(5, 0.01)
    rates.on_update()
    own, resumed = after(1), Schedule(rates, is_shared=True)
    divisor(resumed, 0.01)
    hear(own, resumed)
    divisor(own, rate)
    assert own.is_idle == is_idle


@pytest.mark.parametrize(
    "level", [lambda at: max(1 - at, 0), lambda at: 1 if at < 1 else 0.001], ids=["line", "stair"]
)
@pytest.mark.parametrize(
    ("updates", "of_peer", "is_out_of_step"), [(8, 10, False), (200, 210, False), (20, 40, True)]
)
def test_only_schedules_that_end_far_apart_are_out_of_step(level, updates, of_peer, is_out_of_step):
    own, peer, named = after(), after(), set()
    for update in range(2 * of_peer):
        divisor(own, level(update / updates))
        divisor(peer, level(update / of_peer))
        hear(own, peer)
        hear(peer, own)
        named |= own.out_of_step("own") | peer.out_of_step("other")
    assert own.is_idle
    assert named == ({"own", "peer"} if is_out_of_step else set())
