"""What the dashboard remembers of events: no network, no clock of its own."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from p2pfl.core.events import Cycle, Evaluated, Event, Fault, MemberChanged, Notice, Stopped
from p2pfl.dashboard.state import MERGES, TIMELINE, Watcher
from tests.dashboard.builders import (
    ANNA,
    BORIS,
    CHLOE,
    FLOW,
    STARTED,
    FakeDashboard,
    member,
    report,
    status,
)


def changed(state: str, incarnation: int, reason: str, peer: str = BORIS) -> MemberChanged:
    return MemberChanged(1.0, peer, state, incarnation, reason)


def test_every_event_goes_on_to_the_journal() -> None:
    happened: list[Event] = [
        STARTED,
        Cycle(1.0, 1, 5, 5, 5, 0.4, 0.1),
        FLOW,
        changed("alive", 1, "met"),
        Fault(2.0, "checkpoint", "disk full"),
        Evaluated(3.0, 1, 5, 0.4, None, 10),
        Stopped(4.0, "cancelled"),
    ]
    assert FakeDashboard().record(*happened).memory.events == happened


def test_rates_are_of_the_last_seconds_and_at_first_since_the_start() -> None:
    dashboard = FakeDashboard(status(bytes_in=5000)).record(FLOW).later(50)
    assert dashboard.view()["rates"]["bytes_in_per_s"] == 100
    for _ in range(30):
        dashboard.later().status["bytes_in"] += 500
        dashboard.status["staleness_histogram"] = {"edges": [], "counts": [2 * dashboard.now]}
        rates = dashboard.view()["rates"]
    assert rates == {"bytes_in_per_s": 500, "bytes_out_per_s": 0, "exchanges_per_s": 2}


def test_merges_are_listed_newest_first_with_a_description() -> None:
    dashboard = (
        FakeDashboard().record(replace(FLOW, distance=math.inf, staleness=math.nan)).later(2)
    )
    newest, oldest = dashboard.record(FLOW).view()["merges"]
    assert newest == {
        "at": 1e9 + 102,
        "peer": BORIS,
        "role": "initiator",
        "outcome": "flow",
        "weight": 0.42,
        "staleness": 1.3,
        "distance": 2.1,
        "bytes_in": 4000,
        "bytes_out": 4000,
        "seconds": 0.05,
        "is_accepted": True,
        "why": "mixed with weight 0.42: 1.3 cycles old, 2.1 away",
    }
    assert (oldest["distance"], oldest["staleness"]) == (None, None)


def test_memory_of_merges_and_of_the_timeline_is_bounded() -> None:
    dashboard = FakeDashboard()
    for count in range(500):
        dashboard.record(replace(FLOW, seconds=float(count)), Fault(1.0, "checkpoint", f"{count}"))
    view = dashboard.view()
    assert [merge["seconds"] for merge in view["merges"]] == [499 - at for at in range(MERGES)]
    assert len(view["timeline"]) == TIMELINE
    assert view["timeline"][0]["detail"] == "checkpoint: 499"


# --- the timeline --------------------------------------------------------------------------------


def test_the_timeline_shows_every_membership_change() -> None:
    dashboard = FakeDashboard().record(
        STARTED,
        changed("alive", 1, "met"),
        changed("suspect", 1, "no answer"),
        changed("alive", 1, "heard"),
        changed("suspect", 1, f"suspected by {CHLOE}"),
        changed("dead", 1, "suspicion confirmed"),
        changed("alive", 2, "restarted"),
        changed("dead", 2, "left"),
        Stopped(9.0, "2 cycles are done"),
    )
    assert dashboard.timeline == [
        ("started", ANNA, "start 3, resumed at age 120"),
        ("joined", BORIS, "first contact"),
        ("suspect", BORIS, "it does not answer"),
        ("back", BORIS, "it replies again"),
        ("suspect", BORIS, "cccccccc suspects it"),
        ("dead", BORIS, "it did not refute the suspicion in time"),
        ("restarted", BORIS, "it was started again"),
        ("left", BORIS, "it shut down gracefully"),
        ("left", ANNA, "this node stopped: 2 cycles are done"),
    ]


def test_a_rumoured_member_enters_the_timeline_at_first_contact() -> None:
    dashboard = FakeDashboard(status(member(BORIS, is_met=False), member(CHLOE, status="dead")))
    dashboard.record(
        *(changed("alive", 1, "rumour"), changed("suspect", 1, "no answer")),
        *(changed("dead", 1, "rumour", CHLOE), changed("dead", 1, "left", CHLOE)),
    )
    assert dashboard.timeline == []
    # first contact with a member that is already believed alive causes no event
    dashboard.later().status = status(member(BORIS), member(CHLOE, status="dead"))
    assert dashboard.timeline == [("joined", BORIS, "first contact")]
    dashboard.later().record(
        changed("dead", 1, "suspicion confirmed"), changed("alive", 1, "heard", CHLOE)
    )
    assert [kind for kind, _, _ in dashboard.timeline] == ["joined", "dead", "back"]


def test_a_flood_of_invented_members_does_not_evict_known_ones() -> None:
    dashboard = FakeDashboard().record(changed("alive", 1, "met"), changed("dead", 1, "no answer"))
    for place in range(3000):
        dashboard.record(changed("alive", 1, "rumour", f"{place:032x}"))
    dashboard.record(changed("alive", 2, "restarted"))
    assert [kind for kind, _, _ in dashboard.timeline] == ["joined", "dead", "restarted"]


def test_faults_and_notices_appear_once() -> None:
    dashboard = FakeDashboard().record(
        changed("alive", 1, "met"),
        changed("dead", 1, "denied"),
        Notice(1.0, "denied", "denied here", BORIS),
        Notice(2.0, "suspended", "too many faults, most recently clip", CHLOE),
        Notice(3.0, "resynced", "refused by all: 5 models"),
        Fault(5.0, "checkpoint", "not written"),
        Fault(5.0, "data", "'Meier' is no number"),
        Notice(6.0, "throttled", "training paused"),
    )
    assert dashboard.timeline[1:] == [
        ("denied", BORIS, "denied here"),
        ("suspended", CHLOE, "too many faults, most recently clip"),
        ("resynced", None, "refused by all: 5 models"),
        ("fault", None, "checkpoint: not written"),
        ("fault", None, "data: this node's own log has the error"),
        ("throttled", None, "training paused"),
    ]


def test_repeated_refusals_appear_once_a_minute() -> None:
    dashboard, refused = FakeDashboard(), replace(FLOW, outcome="rejected: distance", weight=0.0)
    for second in range(90):
        # a stranger comes from many ports
        stranger = Notice(
            1.0, "incompatible", "other swarm 'garden'", f"192.168.1.9:{1000 + second}"
        )
        dashboard.record(refused, stranger).later()
    assert [(kind, node) for kind, node, _ in dashboard.timeline] == 2 * [
        ("refused", BORIS),
        ("refused", None),
    ]
    assert dashboard.timeline[1][2] == "192.168.1.9:1000: other swarm 'garden'"


# --- curves --------------------------------------------------------------------------------------


def test_curves_hold_own_evaluations_and_each_peer_report_once() -> None:
    dashboard = FakeDashboard(status(member(BORIS), reports=[report(BORIS)])).record(STARTED)
    dashboard.record(Evaluated(1.0, 1, 5, 0.4, 0.8, 10)).later(0.1).view()
    dashboard.later(1.9).view()
    dashboard.status["reports"] = [report(BORIS, number=8, accuracy=0.92, told_ago_s=0.0)]
    assert dashboard.later().view()["curves"]["nodes"] == {
        ANNA: [[1e9 + 100, 0.8, 0.4]],
        BORIS: [[1e9 + 97.6, 0.9, 0.3], [1e9 + 103, 0.92, 0.3]],
    }
    dashboard.later().status = status()
    assert set(dashboard.view()["curves"]["nodes"]) == {ANNA}, "a forgotten member has no curve"


def test_a_later_view_has_only_points_that_are_newer() -> None:
    dashboard = FakeDashboard().record(STARTED, Evaluated(1.0, 1, 5, 0.4, 0.8, 10))
    _, serial = dashboard.state.json()
    dashboard.later()
    assert dashboard.view(serial)["curves"] == {"nodes": {}, "overall": []}
    dashboard.later().record(Evaluated(2.0, 2, 9, 0.3, 0.85, 10))
    assert dashboard.view(serial)["curves"]["nodes"] == {ANNA: [[1e9 + 102, 0.85, 0.3]]}
    assert len(dashboard.view()["curves"]["nodes"][ANNA]) == 2


# --- what it costs -------------------------------------------------------------------------------


def test_views_are_built_on_request_and_shared() -> None:
    dashboard = FakeDashboard()
    for _ in range(100):
        dashboard.record(FLOW).later(0.01)
    assert dashboard.status_calls == 0
    first = dashboard.state.json()[0]
    for _ in range(10):
        assert dashboard.later(0.04).state.json()[0] is first
    assert dashboard.status_calls == 1
    dashboard.later(0.2).view()
    assert dashboard.status_calls == 2


def test_a_view_that_takes_long_is_made_more_rarely() -> None:
    dashboard, slow = FakeDashboard(), 0.2

    def slowly() -> dict[str, Any]:
        dashboard.status_calls += 1
        dashboard.now += slow
        return dashboard.status

    dashboard.state.status = slowly
    dashboard.view()
    dashboard.later(20 * slow - 0.3).view()
    assert dashboard.status_calls == 1
    dashboard.later(0.5).view()
    assert dashboard.status_calls == 2


def test_watchers_receive_events_and_slow_ones_lose_some() -> None:
    dashboard, watcher = FakeDashboard(), Watcher()
    dashboard.state.watchers.append(watcher)
    dashboard.record(FLOW, changed("alive", 1, "met"))
    assert watcher.wakeup.is_set()
    kinds = [line for line in watcher.take().split(b"\n") if line.startswith(b"event")]
    assert kinds == [b"event: merge", b"event: timeline"]
    assert not watcher.wakeup.is_set()
    for _ in range(1000):
        dashboard.record(FLOW)
    assert watcher.take().count(b"event: merge") == 256
