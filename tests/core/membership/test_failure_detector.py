"""Which probes the failure detector sends, and which failures it holds against whom."""

import numpy as np
import pytest

from p2pfl.core.membership.failure_detector import RETRY_MAX_S, URGENT_PROBES, FailureDetector
from p2pfl.core.membership.members import ALIVE, DEAD, SUSPECT, UNKNOWN, MemberTable
from tests.core.membership.views import CONFIG, INTERVAL, TIMEOUT


def detector_of(peers):
    """The detector of node "a" and its table, at time 0; each peer has two addresses."""
    table = MemberTable("a")
    for peer in peers:
        member = table.admit(peer, (f"{peer}:1", f"{peer}:2"), -60.0)
        member.direct_version = (1, 0)
        table.set_status(member, ALIVE, 0.0)
    detector = FailureDetector(table, CONFIG, np.random.default_rng(0))
    assert detector.poll(0.0) == [], "nodes that start together do not probe together"
    return detector, table


def probed(detector, now, urgent=""):
    for peer in urgent:
        detector.probe_now(peer)
    return [request.target for request in detector.poll(now)]


def test_urgent_probes_beyond_their_budget_wait_for_the_next_interval():
    detector, _ = detector_of("bcdefghijklm")
    assert len(probed(detector, 0.0, urgent="bcdefghijklm")) == URGENT_PROBES
    assert len(probed(detector, INTERVAL)) == 1 + URGENT_PROBES


def test_no_urgent_probe_goes_to_a_stranger_or_repeats_one_in_flight():
    detector, _ = detector_of("b")
    assert probed(detector, 0.0, urgent="bx") == ["b"]
    assert probed(detector, 0.0, urgent="b") == []


@pytest.mark.parametrize(
    ("status", "version", "targets"),
    [(ALIVE, (1, 0), []), (SUSPECT, (1, 0), ["b"]), (ALIVE, UNKNOWN, ["b"])],
)
def test_fresh_news_saves_a_probe_unless_the_member_is_in_doubt(status, version, targets):
    detector, table = detector_of("b")
    member = table.known["b"]
    member.status, member.direct_version, member.last_heard = status, version, INTERVAL
    assert probed(detector, INTERVAL) == targets


def test_a_new_member_is_probed_in_the_current_round():
    detector, _ = detector_of("bcdefghijklm")
    detector.add_member("g")
    assert probed(detector, INTERVAL) == ["g"]


def test_a_failed_probe_is_repeated_once_through_a_relay_and_changes_the_address_once():
    detector, table = detector_of("bc")
    probed(detector, 0.0, urgent="b")
    assert not detector.on_timeout("b", 0.0)
    [indirect] = detector.poll(0.0)
    assert (indirect.via, indirect.timeout_s) == ((("c", "c:1"),), 2 * TIMEOUT)
    assert detector.poll(0.0) == []
    assert detector.on_timeout("b", 2 * TIMEOUT)
    assert table.known["b"].addresses == ("b:2", "b:1")


def test_no_relay_is_asked_for_a_member_that_was_heard_meanwhile():
    detector, table = detector_of("bc")
    probed(detector, 0.0, urgent="b")
    detector.on_timeout("b", 0.0)
    table.known["b"].last_heard = 0.01
    assert detector.poll(0.01) == []


def test_a_stall_drops_all_probes_and_each_ack_restores_one_step_of_health():
    detector, _ = detector_of("bcd")
    probed(detector, 0.0, urgent="bc")
    detector.on_timeout("c", 0.0)
    detector.on_stall()
    assert (detector.overdue(60.0), detector.poll(0.0), detector.health) == ([], [], 1)
    detector.degrade_health()
    probed(detector, 0.0, urgent="d")
    for peer in "bd":
        detector.on_ack(peer)
    assert detector.health == 1


@pytest.mark.parametrize(("left", "pause_s"), [(False, INTERVAL), (True, RETRY_MAX_S)])
def test_a_member_that_left_is_retried_late_and_silence_of_the_dead_costs_no_health(left, pause_s):
    detector, table = detector_of("b")
    member = table.known["b"]
    member.left = left
    table.set_status(member, DEAD, 0.0)
    detector.schedule_retry(member, 0.0)
    assert (probed(detector, 0.7 * pause_s), probed(detector, pause_s)) == ([], ["b"])
    assert (detector.on_timeout("b", pause_s), detector.health) == (False, 0)


def test_a_second_death_cancels_the_retry_of_the_first():
    detector, table = detector_of("b")
    for now in (0.0, INTERVAL):
        table.set_status(table.known["b"], DEAD, now)
        detector.schedule_retry(table.known["b"], now)
    assert probed(detector, INTERVAL) == []


def test_a_member_may_be_forgotten_while_it_is_probed():
    detector, table = detector_of("b")
    probed(detector, 0.0, urgent="b")
    table.set_status(table.known["b"], DEAD, 0.0)
    table.forget("b")
    assert not detector.on_timeout("b", TIMEOUT)
