"""Events in words: what became of an exchange and why, and what happened to a member.

Rule of the file: an outcome that is not known here is shown as it is, never left out.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfl.core.events import ACCEPTED, REFUSED, REJECTED, Exchanged, MemberChanged
from p2pfl.core.messages import Reason, Status
from p2pfl.dashboard.view import number

_OUTCOMES: Mapping[tuple[str, str], str] = {
    ("swap", "initiator"): "kept, to be judged together with the models of others",
    ("swap", "responder"): "kept, to be judged together with the models of others",
    ("catch-up", "initiator"): "took its model: ours had next to no history beside it",
    ("catch-up", "responder"): "gave it our model: its own had next to no history beside ours",
    ("caught-up", "initiator"): "it took our model: its own had next to no history beside ours",
    ("caught-up", "responder"): "took its model: ours had next to no history beside it",
    ("busy", "initiator"): "it was busy, tried again later",
    ("busy", "responder"): "busy, it tries again later",
    ("cancelled", "initiator"): "not mixed: it had not taken effect at the other end",
    ("replaced", "initiator"): "not mixed: our model was replaced while the answer was on its way",
    ("mismatched", "initiator"): "not mixed: the answer was to another question",
    ("ignored", "initiator"): "not mixed: it runs with another trust mode",
    ("ignored", "responder"): "not mixed: it runs with another trust mode",
    ("repeated", "responder"): "asked before, answered as before",
    ("repeated", "initiator"): "answered before",
    ("unreachable", "initiator"): "it could not be reached",
    ("timeout", "initiator"): "no answer in time; it is asked later what became of it",
    ("wire", "initiator"): "its answer was no message of this protocol",
    ("malformed", "initiator"): "its answer did not fit the question",
}

_OURS: Mapping[str, str] = {
    Reason.DISTANCE: "farther away than this node's reach",
    Reason.CLIP: "its answer moved us farther than both had agreed",
    Reason.NORM: "so far away that it can only be broken",
    Reason.MALFORMED: "its answer claimed what cannot be",
}

_THEIRS: Mapping[str, str] = {
    Reason.DISTANCE: "our model is farther away than its reach",
    Reason.SUSPENDED: "it has suspended this node for its faults",
    Reason.DENIED: "this node is denied there",
    Reason.RATE: "this node asked too often",
    Reason.SWARM: "it is of another swarm",
    Reason.LAYOUT: "it trains another model",
    Reason.VERSION: "it speaks another version of the protocol",
    Reason.INCARNATION: "it knows of a later start of this node",
    Reason.STALE_SEQ: "the exchange was finished already",
    Reason.RECIPIENT: "another node lives at its address now",
    Reason.PROOF: "this node's signature is missing or wrong",
    Reason.SHAPE: "our model has another shape",
}

_MEMBERS: Mapping[str, str] = {
    "met": "met",
    "heard": "it speaks again",
    "rumour": "others say so",
    "restarted": "it was started again",
    "left": "it said goodbye",
    "no answer": "it does not answer",
    "suspicion confirmed": "it did not answer, nor refute it in time",
    "made room": "forgotten, to make room for others",
    "never answered": "it was only heard of, and does not answer",
}

FIRST_WORD = "met"
_OWN_WORDS = (FIRST_WORD, "heard", "restarted")
"""Reasons of what a member told this node itself; all others are what somebody says of it."""


def merge(at: float, event: Exchanged) -> dict[str, Any]:
    """An exchange that ended at `at`, Unix seconds, as the view has it."""
    return {
        "at": round(at, 3),
        "peer": event.peer,
        "role": event.role,
        "outcome": event.outcome,
        "weight": number(event.weight),
        "staleness": number(event.staleness),
        "distance": number(event.distance),
        "bytes_in": event.bytes_in,
        "bytes_out": event.bytes_out,
        "seconds": number(event.seconds),
        # a model that moved was taken at the end where it arrived
        "is_accepted": event.outcome in ACCEPTED,
        "why": why(event),
    }


def why(event: Exchanged) -> str:
    """What became of an exchange, and why."""
    if event.outcome == "flow":
        return (
            f"mixed with weight {event.weight:.2g}: {event.staleness:.1f} "
            f"cycle{'' if f'{event.staleness:.1f}' == '1.0' else 's'} old, "
            f"{event.distance:.3g} away"
        )
    known = _OUTCOMES.get((event.outcome, event.role))
    if known is not None:
        return known
    if event.outcome.startswith(REJECTED):
        reason = event.outcome.removeprefix(REJECTED)
        if reason == Reason.DISTANCE and event.reach:
            return f"refused: {event.distance:.3g} away, reach is {event.reach:.3g}"
        measured = f" ({event.distance:.3g}, at most {event.reach:.3g})" if event.reach else ""
        return f"refused: {_OURS.get(reason, reason)}{measured}"
    if event.outcome.startswith(REFUSED):
        reason = event.outcome.removeprefix(REFUSED)
        return f"it refused: {_THEIRS.get(reason, reason)}"
    return event.outcome


def of_member(reason: str) -> str:
    """Why this node believes something else of a member than before; ids are shortened."""
    for begins, ends in (("suspected by ", "suspects it"), ("dead to ", "says that it is dead")):
        if reason.startswith(begins):
            return f"{reason.removeprefix(begins)[:8]} {ends}"
    return _MEMBERS.get(reason, reason)


def is_own_word(event: MemberChanged) -> bool:
    """Whether the member itself has spoken to this node."""
    return event.reason in _OWN_WORDS


def kind_of(event: MemberChanged, before: int | None) -> str | None:
    """What happened to a member, as the timeline calls it; None for what is no news.

    Args:
        before: its incarnation when it was last spoken of; None: it speaks for the first time.
    """
    match event.status:
        case Status.ALIVE:
            if before is None:
                return "joined"
            return "restarted" if 0 <= before < event.incarnation else "back"
        case Status.SUSPECT:
            return "suspect"
        case _ if event.reason == "denied":
            # told by the fault that goes with it
            return None
        case _ if event.reason == "left":
            return "left"
        case _:
            return "dead"
