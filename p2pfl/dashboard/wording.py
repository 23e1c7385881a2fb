"""Human-readable descriptions of exchange outcomes, membership changes and a result.

An unknown outcome is shown verbatim, never dropped.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfl.core.events import ACCEPTED, REFUSED, REJECTED, Exchanged, MemberChanged, Outcome
from p2pfl.core.membership.reachability import UNVOUCHED, VIA
from p2pfl.core.wire.messages import Reason, Status
from p2pfl.dashboard.view import number, progress_of
from p2pfl.support.text import printable
from p2pfl.support.units import list_text

_OUTCOMES: Mapping[tuple[str, str], str] = {
    (Outcome.SWAP, "initiator"): "model stored for robust aggregation",
    (Outcome.SWAP, "responder"): "model stored for robust aggregation",
    (Outcome.CATCH_UP, "initiator"): "caught up: copied the peer's much more trained model",
    (Outcome.CATCH_UP, "responder"): "the peer caught up: it copied our much more trained model",
    (Outcome.CAUGHT_UP, "initiator"): "the peer caught up: it copied our much more trained model",
    (Outcome.CAUGHT_UP, "responder"): "caught up: copied the peer's much more trained model",
    (Outcome.BUSY, "initiator"): "the peer was busy; will retry",
    (Outcome.BUSY, "responder"): "this node was busy; the peer will retry",
    (Outcome.CANCELLED, "initiator"): "not mixed: the peer never applied the exchange",
    (
        Outcome.REPLACED,
        "initiator",
    ): "not mixed: our model was replaced while the reply was in flight",
    (Outcome.MISMATCHED, "initiator"): "not mixed: the reply was for another request",
    (Outcome.IGNORED, "initiator"): "not mixed: the peer uses another fault model",
    (Outcome.IGNORED, "responder"): "not mixed: the peer uses another fault model",
    (Outcome.REPEATED, "responder"): "duplicate request; sent the cached reply",
    (Outcome.REPEATED, "initiator"): "duplicate reply",
    (Outcome.UNREACHABLE, "initiator"): "the peer was unreachable",
    (Outcome.TIMEOUT, "initiator"): "timed out; the outcome will be queried later",
    (Outcome.WIRE, "initiator"): "the reply could not be decoded",
    (Outcome.MALFORMED, "initiator"): "the reply did not match the request",
    (Outcome.ERROR, "initiator"): "the connection failed",
}

_REJECTED_BY_US: Mapping[str, str] = {
    Reason.DISTANCE: "the model exceeds this node's distance limit",
    Reason.CLIP: "the reply exceeded the agreed clipping bound",
    Reason.NORM: "the model is implausibly far away",
    Reason.MALFORMED: "the reply has impossible values",
}

_REFUSED_BY_PEER: Mapping[str, str] = {
    Reason.DISTANCE: "our model exceeds its distance limit",
    Reason.SUSPENDED: "it has suspended this node for its faults",
    Reason.DENIED: "this node is denied there",
    Reason.RATE: "this node exceeded its rate limit",
    Reason.SWARM: "it is in another swarm",
    Reason.LAYOUT: "it trains another model",
    Reason.VERSION: "it speaks another version of the protocol",
    Reason.INCARNATION: "it knows of a later start of this node",
    Reason.STALE_SEQ: "the exchange was finished already",
    Reason.RECIPIENT: "another node has its address now",
    Reason.PROOF: "this node's signature is missing or wrong",
    Reason.SHAPE: "our model has another shape",
    Reason.PARTIAL: "it needs whole models: it is in robust mode, or far behind",
}

_MEMBERS: Mapping[str, str] = {
    "met": "first contact",
    "heard": "it replies again",
    "rumour": "reported by other nodes",
    "restarted": "it was started again",
    "left": "it shut down gracefully",
    "no answer": "it does not answer",
    "suspicion confirmed": "it did not refute the suspicion in time",
    UNVOUCHED: "no member hears from it any more",
    "made room": "evicted from the full member list",
    "never answered": "it was only heard of, and does not answer",
}

_REPORTS: Mapping[str, str] = {
    VIA: "hears from it",
    "suspected by ": "suspects it",
    "dead to ": "says that it is dead",
}
"""By the beginning of a reason that ends in the id of the member that reported the change."""

_SITES_SHOWN = 8

FIRST_CONTACT = "met"
_DIRECT = (FIRST_CONTACT, "heard", "restarted")
"""Reasons that stem from direct contact; all others stem from rumours or timeouts."""


def merge(at: float, event: Exchanged) -> dict[str, Any]:
    """Return the view's entry for an exchange that ended at Unix time `at`."""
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
        "is_accepted": event.outcome in ACCEPTED,
        "why": describe_exchange(event),
    }


def run_text(status: Mapping[str, Any]) -> str:
    """Say how the run of a status or a view stands; empty if it does not tell."""
    return printable((progress_of(status) or {}).get("text") or "")


def run_line(status: Mapping[str, Any]) -> str:
    """As `run_text`, with the epoch and the time left in a run by epochs."""
    progress = progress_of(status) or {}
    outlook = progress.get("outlook") if progress.get("epochs") else ""
    return printable(f"{run_text(status)}; {outlook}") if outlook else run_text(status)


def result_text(status: Mapping[str, Any]) -> str:
    """Describe the result in a status or a view; empty if there is none."""
    result = (progress_of(status) or {}).get("result")
    if not result:
        return ""
    score = f": {result['score']}" if result["score"] else ""
    trainers = list_text(result.get("trained_by") or result["sites"], _SITES_SHOWN)
    if retired := result.get("retired"):
        trainers += f" (retired: {list_text(retired, _SITES_SHOWN)})"
    return printable(f"model {result['id']} of {trainers}{score}")


def result_line(status: Mapping[str, Any], serves: object) -> str:
    """As `result_text`, for a node that serves the model of this name."""
    text = result_text(status)
    is_final = ((progress_of(status) or {}).get("result") or {}).get("is_final", True)
    if serves == "best" and not is_final:
        return f"{text}; predictions and exports take the earlier model 'best' instead"
    return text


def describe_exchange(event: Exchanged) -> str:
    """Describe the outcome of an exchange."""
    if event.outcome == Outcome.FLOW:
        return (
            f"mixed with weight {event.weight:.2g}: {event.staleness:.1f} "
            f"cycle{'' if f'{event.staleness:.1f}' == '1.0' else 's'} old, "
            f"{event.distance:.3g} away"
        )
    if event.weight and event.outcome in (Outcome.CATCH_UP, Outcome.CAUGHT_UP):
        return (
            f"caught up: our model had missed {event.staleness:.0f} cycles, and counted "
            f"{1 - event.weight:.2g} times"
        )
    known = _OUTCOMES.get((event.outcome, event.role))
    if known is not None:
        return known
    if event.outcome.startswith(REJECTED):
        reason = event.outcome.removeprefix(REJECTED)
        if reason == Reason.DISTANCE and event.reach:
            return f"refused: {event.distance:.3g} away, the limit is {event.reach:.3g}"
        measured = f" ({event.distance:.3g}, at most {event.reach:.3g})" if event.reach else ""
        return f"refused: {_REJECTED_BY_US.get(reason, reason)}{measured}"
    if event.outcome.startswith(REFUSED):
        reason = event.outcome.removeprefix(REFUSED)
        return f"it refused: {_REFUSED_BY_PEER.get(reason, reason)}"
    return event.outcome


def describe_change(reason: str, names: Mapping[str, str] | None = None) -> str:
    """Describe the reason for a membership change; a node without a name gets a shortened id."""
    for begins, ends in _REPORTS.items():
        if reason.startswith(begins):
            node = reason.removeprefix(begins)
            return f"{printable((names or {}).get(node, node[:8]))} {ends}"
    return _MEMBERS.get(reason, reason)


def is_direct(event: MemberChanged) -> bool:
    """Whether the change stems from direct contact with the member, or from a vouch."""
    return event.reason in _DIRECT or event.reason.startswith(VIA)


def kind_of(event: MemberChanged, before: int | None) -> str | None:
    """Return the timeline's kind for a membership change; None if it is not shown.

    Args:
        before: the member's previous incarnation; None at first contact.
    """
    match event.status:
        case Status.ALIVE:
            if before is None:
                return "joined"
            return "restarted" if 0 <= before < event.incarnation else "back"
        case Status.SUSPECT:
            return "suspect"
        case _ if event.reason == "denied":
            # the accompanying `Notice` reports it
            return None
        case _ if event.reason == "left":
            return "left"
        case _:
            return "dead"
