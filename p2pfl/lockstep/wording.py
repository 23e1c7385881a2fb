"""What a member of a lockstep tells its user."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pfl.core.membership.peer_table import PeerTable
from p2pfl.core.results.seal import Seal
from p2pfl.core.wire.capabilities import Capability
from p2pfl.lockstep.rules.notes import RoundNote, RoundPlan
from p2pfl.lockstep.rules.rounds import Rounds
from p2pfl.results.seals.rules.wording import ending
from p2pfl.support.text import printable
from p2pfl.support.units import count_text, list_text


def progress(rounds: Rounds | None, seal: Seal | None) -> str:
    """Where the run stands."""
    if seal is not None:
        return ending(seal)
    if rounds is None or (plan := rounds.own.plan) is None:
        return "starting"
    names = list_text(sorted(seat.name for seat in plan.seats))
    return f"lockstep of {names}: {rounds.own.position.round} of {plan.rounds} rounds are done"


def waiting(rounds: Rounds, seats: Sequence[int], not_counted: Mapping[str, str]) -> str:
    """For whom a member waits, and for how long at most; empty if for nobody."""
    own = rounds.own
    limit = f"{rounds.wait_s / 60:g} min at most"
    if (leader := rounds.leader()) is not None:
        what = f"round {leader.position.round}" if leader.position.round else "the first weights"
        return f"waiting for {leader.name} to pass on {what}, {limit}"
    if own.plan is None:
        return _gathering(rounds, not_counted, limit)
    holders = rounds.holders()
    names = [own.plan.seats[at].name + _remark(rounds, holders[at]) for at in seats]
    if not names:
        return ""
    if own.is_sealed:
        return f"waiting for {list_text(names)} to get the seal"
    if own.is_final:
        return f"waiting for {list_text(names)} to sign the final model, {limit}"
    return f"waiting for {list_text(names)} in {_round(own)}, {limit}"


def going_on(rounds: Rounds, seats: Sequence[int]) -> str:
    """The warning that a member no longer waits for these seats."""
    own = rounds.own
    names = _names(rounds, seats)
    waited = f"after {rounds.wait_s / 60:g} min (wait_minutes)"
    if own.is_final:
        return f"the model is sealed without {names} {waited}"
    then = "; its last update stands in until it is back" if own.position.round else ""
    return f"{_round(own)} goes on without {names} {waited}{then}"


def absent(rounds: Rounds) -> str:
    """The warning that the steps from now on may be in vain."""
    before = rounds.absences.before
    assert before is not None
    return (
        f"the rounds after round {before.round} lack {_names(rounds, rounds.absences.owing)}. "
        "Unless a member trains again for as long as it was missing, the result is the model of "
        "that round, and later steps do not enter it"
    )


def fallen_back(note: RoundNote, later_id: str) -> str:
    """The warning that the result is an earlier model; the id is empty if no later one is kept."""
    text = (
        f"the result is the model of round {note.fallback_round} of {note.position.round}, the "
        "last that all members trained, since later ones may have lost what a missing member knew"
    )
    later = f"; `p2pfl export NODE FILE --model {later_id}` gives the last one"
    return text + later if later_id else text


def not_fallen_back(rounds: Rounds) -> str:
    """The warning that the sealed model may be spoilt."""
    return (
        "the last model is sealed. It may have lost what "
        f"{_names(rounds, rounds.absences.owing)} knew; `p2pfl export NODE FILE --model shared` "
        "gives the last one that all members trained"
    )


def outsiders(rounds: Rounds, peers: PeerTable) -> dict[str, str]:
    """By name, why a node of the swarm cannot begin a run with this member."""
    reasons = {peers.peer(node).name: _why_not(rounds, peers, node) for node in peers.trainers()}
    return {name: why for name, why in reasons.items() if why}


def too_many(rounds: Rounds, unseated: Sequence[RoundNote]) -> str:
    """The warning that more loops have come than a run has seats."""
    names = list_text(sorted(note.name for note in unseated))
    return (
        f"this run has members={rounds.own.members} without {names}, whose steps do not enter its "
        "model; to train together, start all again with a higher members="
    )


def lopsided(plan: RoundPlan) -> str:
    """The warning that the members' steps differ too much."""
    least, *_, most = sorted(plan.seats, key=lambda seat: seat.steps)
    return (
        f"{least.name} has {least.steps} steps and {most.name} {most.steps}, yet both pull "
        f"equally, which can spoil the model; give {least.name} more epochs or smaller batches"
    )


def repaired(before: RoundNote, leader: RoundNote) -> str:
    """The warning that a member has taken the model of another."""
    number = leader.position.round
    if not number:
        return f"the members began with different weights; all start from those of {leader.name}"
    if before.plan is None:
        return (
            f"the run is under way; going on from the model of {leader.name} after round {number}"
        )
    return f"this member's model differed; going on from that of {leader.name} after round {number}"


def _names(rounds: Rounds, seats: Sequence[int]) -> str:
    plan = rounds.own.plan
    return list_text([plan.seats[at].name for at in seats]) if plan and seats else ""


def _round(own: RoundNote) -> str:
    return f"round {own.position.round + 1} of {own.plan.rounds if own.plan else 0}"


def _remark(rounds: Rounds, note: RoundNote | None) -> str:
    if note is None or not rounds.is_here(note):
        return " (away)"
    if note.plan not in (None, rounds.own.plan):
        return " (in another run)"
    return " (fetching the model)" if note.wants else ""


def _gathering(rounds: Rounds, not_counted: Mapping[str, str], limit: str) -> str:
    gathered = rounds.gathered()
    short = rounds.own.members - len(gathered)
    if short <= 0:
        return f"waiting for {gathered[0].name} to begin, {limit}"
    here = list_text(sorted(note.name for note in gathered))
    text = f"waiting for {count_text(short, 'more member')}, {limit}; here: {here}"
    others = [f"{name} ({why})" for name, why in not_counted.items()]
    return printable(f"{text}. Not counted: {list_text(sorted(others))}" if others else text)


def _why_not(rounds: Rounds, peers: PeerTable, node: str) -> str:
    note = rounds.others.get(node)
    if note is not None and rounds.is_here(note):
        return rounds.objection(note) or (
            "its run has begun without this node" if note.plan else ""
        )
    if (indirect := peers.reachability.indirect.get(node)) is not None:
        if not peers.supports(indirect.via, Capability.LOCKSTEP):
            host = peers.peer(indirect.via).name
            return f"rounds do not pass {host}: it must be a member, or have --no-data"
    elif peers.supports(node, Capability.LOCKSTEP):
        return ""  # its note is on its way
    return "no training loop with members="
