"""What the dashboard remembers of events: no network, no clock of its own."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from p2pfl.core.events import Cycle, Evaluated, Event, Fault, MemberChanged, Notice, Stopped
from p2pfl.dashboard.state import MERGES, TIMELINE, Watcher
from tests.dashboard.told import ANNA, BORIS, CHLOE, FLOW, STARTED, Looked, member, report, status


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
    assert Looked().record(*happened).memory.events == happened


def test_rates_are_of_the_last_seconds_and_at_first_since_the_start() -> None:
    looked = Looked(status(bytes_in=5000)).record(FLOW).later(50)
    assert looked.view()["rates"]["bytes_in_per_s"] == 100
    for _ in range(30):
        looked.later().status["bytes_in"] += 500
        looked.status["staleness_histogram"] = {"edges": [], "counts": [2 * looked.now]}
        rates = looked.view()["rates"]
    assert rates == {"bytes_in_per_s": 500, "bytes_out_per_s": 0, "exchanges_per_s": 2}


def test_the_newest_merges_come_first_each_with_its_why() -> None:
    looked = Looked().record(replace(FLOW, distance=math.inf, staleness=math.nan)).later(2)
    newest, oldest = looked.record(FLOW).view()["merges"]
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
    looked = Looked()
    for count in range(500):
        looked.record(replace(FLOW, seconds=float(count)), Fault(1.0, "checkpoint", f"{count}"))
    view = looked.view()
    assert [merge["seconds"] for merge in view["merges"]] == [499 - at for at in range(MERGES)]
    assert len(view["timeline"]) == TIMELINE
    assert view["timeline"][0]["detail"] == "checkpoint: 499"


# --- the timeline --------------------------------------------------------------------------------


def test_the_timeline_tells_the_life_of_a_member() -> None:
    looked = Looked().record(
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
    assert looked.timeline == [
        ("started", ANNA, "incarnation 3, resumed at age 120"),
        ("joined", BORIS, "first contact"),
        ("suspect", BORIS, "it does not answer"),
        ("back", BORIS, "it replies again"),
        ("suspect", BORIS, "cccccccc suspects it"),
        ("dead", BORIS, "it did not refute the suspicion in time"),
        ("restarted", BORIS, "it was started again"),
        ("left", BORIS, "it shut down gracefully"),
        ("left", ANNA, "this node stopped: 2 cycles are done"),
    ]


def test_whoever_is_only_heard_of_is_no_news_until_it_speaks() -> None:
    looked = Looked(status(member(BORIS, is_met=False), member(CHLOE, status="dead")))
    looked.record(
        *(changed("alive", 1, "rumour"), changed("suspect", 1, "no answer")),
        *(changed("dead", 1, "rumour", CHLOE), changed("dead", 1, "left", CHLOE)),
    )
    assert looked.timeline == []
    # membership says nothing of the first word of somebody that it believes alive already
    looked.later().status = status(member(BORIS), member(CHLOE, status="dead"))
    assert looked.timeline == [("joined", BORIS, "first contact")]
    looked.later().record(
        changed("dead", 1, "suspicion confirmed"), changed("alive", 1, "heard", CHLOE)
    )
    assert [kind for kind, _, _ in looked.timeline] == ["joined", "dead", "back"]


def test_a_flood_of_invented_members_does_not_push_out_what_is_known_of_the_others() -> None:
    looked = Looked().record(changed("alive", 1, "met"), changed("dead", 1, "no answer"))
    for place in range(3000):
        looked.record(changed("alive", 1, "rumour", f"{place:032x}"))
    looked.record(changed("alive", 2, "restarted"))
    assert [kind for kind, _, _ in looked.timeline] == ["joined", "dead", "restarted"]


def test_faults_suspensions_and_denials_are_told_once() -> None:
    looked = Looked().record(
        changed("alive", 1, "met"),
        changed("dead", 1, "denied"),
        Notice(1.0, "denied", "denied here", BORIS),
        Notice(2.0, "suspended", "too many faults, most recently clip", CHLOE),
        Notice(3.0, "resynced", "refused by all: 5 models"),
        Fault(5.0, "checkpoint", "not written"),
        Notice(6.0, "throttled", "training paused"),
    )
    assert looked.timeline[1:] == [
        ("denied", BORIS, "denied here"),
        ("suspended", CHLOE, "too many faults, most recently clip"),
        ("resynced", None, "refused by all: 5 models"),
        ("fault", None, "checkpoint: not written"),
        ("throttled", None, "training paused"),
    ]


def test_whoever_is_refused_again_and_again_is_told_of_once_a_minute() -> None:
    looked, refused = Looked(), replace(FLOW, outcome="rejected: distance", weight=0.0)
    for second in range(90):
        # a stranger comes from many ports
        stranger = Notice(
            1.0, "incompatible", "other swarm 'garden'", f"192.168.1.9:{1000 + second}"
        )
        looked.record(refused, stranger).later()
    assert [(kind, node) for kind, node, _ in looked.timeline] == 2 * [
        ("refused", BORIS),
        ("refused", None),
    ]
    assert looked.timeline[1][2] == "192.168.1.9:1000: other swarm 'garden'"


# --- curves --------------------------------------------------------------------------------------


def test_curves_hold_what_was_measured_here_and_each_report_of_others_once() -> None:
    looked = Looked(status(member(BORIS), reports=[report(BORIS)])).record(STARTED)
    looked.record(Evaluated(1.0, 1, 5, 0.4, 0.8, 10)).later(0.1).view()
    looked.later(1.9).view()
    looked.status["reports"] = [report(BORIS, number=8, accuracy=0.92, told_ago_s=0.0)]
    assert looked.later().view()["curves"]["nodes"] == {
        ANNA: [[1e9 + 100, 0.8, 0.4]],
        BORIS: [[1e9 + 97.6, 0.9, 0.3], [1e9 + 103, 0.92, 0.3]],
    }
    looked.later().status = status()
    assert set(looked.view()["curves"]["nodes"]) == {ANNA}, "who is forgotten has no curve"


def test_a_later_view_has_only_points_that_are_newer() -> None:
    looked = Looked().record(STARTED, Evaluated(1.0, 1, 5, 0.4, 0.8, 10))
    _, serial = looked.state.json()
    looked.later()
    assert looked.view(serial)["curves"] == {"nodes": {}, "overall": []}
    looked.later().record(Evaluated(2.0, 2, 9, 0.3, 0.85, 10))
    assert looked.view(serial)["curves"]["nodes"] == {ANNA: [[1e9 + 102, 0.85, 0.3]]}
    assert len(looked.view()["curves"]["nodes"][ANNA]) == 2


# --- what it costs -------------------------------------------------------------------------------


def test_a_view_is_made_once_for_all_who_look_and_for_nobody_while_nobody_looks() -> None:
    looked = Looked()
    for _ in range(100):
        looked.record(FLOW).later(0.01)
    assert looked.asked == 0
    first = looked.state.json()[0]
    for _ in range(10):
        assert looked.later(0.04).state.json()[0] is first
    assert looked.asked == 1
    looked.later(0.2).view()
    assert looked.asked == 2


def test_a_view_that_takes_long_is_made_more_rarely() -> None:
    looked, slow = Looked(), 0.2

    def slowly() -> dict[str, Any]:
        looked.asked += 1
        looked.now += slow
        return looked.status

    looked.state.status = slowly
    looked.view()
    looked.later(20 * slow - 0.3).view()
    assert looked.asked == 1
    looked.later(0.5).view()
    assert looked.asked == 2


def test_a_watcher_is_told_and_a_slow_one_loses_events() -> None:
    looked, watcher = Looked(), Watcher()
    looked.state.watchers.append(watcher)
    looked.record(FLOW, changed("alive", 1, "met"))
    assert watcher.wakeup.is_set()
    kinds = [line for line in watcher.take().split(b"\n") if line.startswith(b"event")]
    assert kinds == [b"event: merge", b"event: timeline"]
    assert not watcher.wakeup.is_set()
    for _ in range(1000):
        looked.record(FLOW)
    assert watcher.take().count(b"event: merge") == 256
