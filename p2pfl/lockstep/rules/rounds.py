"""One member's decisions in a lockstep, from the notes of all; without I/O.

    gather   once enough members are there, the one with the lowest id makes the plan
    offer    each trains from the common model, and offers its update
    add      whoever has all updates adds them, and states the terms and the digest of the result
    follow   a member that is one round behind another adds the terms which that one states
    repair   one that is further behind, or has another digest, fetches the leading model
    fall back  after the last round, all return to the last model that all have trained, if one
               of them has missed rounds and not made up for them (`absences.py`)

A member is waited for, alive or not, until nothing has moved for `wait_s`. Then it is *excused*,
and its last update stands in for it, until its note changes. Nobody is elected, and no vote is
needed: members that have added different terms see it by their digests, and repair.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from p2pfl.core.parameters.initial import SAME_START, are_unrelated
from p2pfl.core.parameters.settings import Settings, compare
from p2pfl.core.replication.blobs import Blobs, Need
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.errors import WireError
from p2pfl.lockstep.rules.absences import MissedRounds
from p2pfl.lockstep.rules.arithmetic import make_plan
from p2pfl.lockstep.rules.notes import Position, RoundNote, RoundPlan, RoundUpdate, Term


@dataclass(frozen=True, slots=True)
class Add:
    """Add these terms to the model, and call `on_added`."""

    terms: tuple[Term, ...]


@dataclass(frozen=True, slots=True)
class Take:
    """Replace the model by that of this note, which is among the blobs, and call `on_taken`."""

    note: RoundNote


class Rounds:
    """Call `observe` after every change; while the loop waits, do what `next_action` says.

    Args:
        own: this member's first note.
        model_bytes: the size of the model.

    Attributes:
        own: its present note.
        others: those of the other nodes.
        present: the authors that are in the swarm now.
        banned: the authors that are revoked, denied or banned; nothing stands in for them.
        invalid: digests of the blobs that have failed their check.
        has_skipped: this member's steps are not where the plan has them.
        absences: who has been missing; the model from before that is among the blobs.
    """

    def __init__(self, own: RoundNote, blobs: Blobs, *, model_bytes: int, wait_s: float) -> None:
        self.own = own
        self.others: dict[str, RoundNote] = {}
        self.present: Collection[str] = ()
        self.banned: Collection[str] = ()
        self.invalid: set[bytes] = set()
        self.has_skipped = False
        self.absences = MissedRounds()
        self.wait_s = wait_s
        self._blobs = blobs
        self._model_bytes = model_bytes
        self._excused: dict[int, int] = {}
        self._progress: object = None
        self._progress_at = 0.0

    def state(self, **changes: Any) -> None:
        """Change fields of this member's note."""
        if any(getattr(self.own, name) != value for name, value in changes.items()):
            self.own = replace(self.own, serial=self.own.serial + 1, **changes)

    def observe(self, notes: Mapping[str, RoundNote], present: Collection[str], now: float) -> None:
        """Take the notes of all nodes as they are now."""
        self.others = {node: note for node, note in notes.items() if node != self.own.node}
        self.present = present
        holders = self.holders()
        for seat, version in list(self._excused.items()):
            note = holders[seat]
            if note is not None and self.is_here(note) and note.version != version:
                del self._excused[seat]
        versions = [note and note.version for note in holders]
        progress = versions, self._blobs.moved_bytes
        if progress != self._progress:
            self._progress = progress
            self._progress_at = now

    # --- who takes part --------------------------------------------------------------------------

    def is_here(self, note: RoundNote) -> bool:
        """Whether its author is in the swarm now."""
        return note.node == self.own.node or note.node in self.present

    def objection(self, note: RoundNote) -> str:
        """Why its author cannot train with this member; empty if it can."""
        own = self.own
        if note.members != own.members:
            return f"members={note.members}"
        if note.optimizer != own.optimizer:
            return f"{note.optimizer} in place of {own.optimizer}"
        if note.adds != own.adds:
            return f"add_updates={note.adds}"
        if are_unrelated(int.from_bytes(own.loaded_mark), int.from_bytes(note.loaded_mark)):
            return f"unrelated first weights that may be trained: {SAME_START}"
        is_late = any(a.position.round and not b.plan for a, b in ((own, note), (note, own)))
        if is_late and 0 != own.place != note.place != 0:
            return (
                f"in experiment {note.place} of its program, such as a fold, and this node in "
                f"experiment {own.place}: join(resume=True) joins a lockstep that has begun"
            )
        return _difference(own.settings, note.settings)

    def gathered(self) -> list[RoundNote]:
        """Those who wait for a run, this member included; first the one whose model all take."""
        here = [note for note in self.others.values() if self.is_here(note)]
        free = [note for note in here if not (note.plan or note.wants or self.objection(note))]
        notes = [self.own, *free]
        # all must find the same order, and 0.18 does not say how trained its weights look
        is_told = all(note.loaded or note.position.age != 1 for note in notes)
        return sorted(notes, key=lambda one: (-one.position.age, -one.loaded * is_told, one.node))

    def holders(self, plan: RoundPlan | None = None) -> list[RoundNote | None]:
        """The note of each seat; a member that has lost its identity comes back under its name."""
        plan = plan or self.own.plan
        if plan is None:
            return []
        fitting = {node: note for node, note in self.others.items() if not self.objection(note)}
        fitting[self.own.node] = self.own
        seated = {seat.node for seat in plan.seats}
        spare = [fitting[n] for n in sorted(fitting.keys() - seated) if self.is_here(fitting[n])]
        holders = []
        for seat in plan.seats:
            note = fitting.get(seat.node)
            heir = next((one for one in spare if one.name == seat.name), None)
            if heir is not None and (note is None or not self.is_here(note)):
                spare.remove(heir)
                note = heir
            holders.append(note)
        return holders

    def unseated(self) -> list[RoundNote]:
        """Those who are here and would fit, but for whom this member's run has no seat."""
        if self.own.plan is None:
            return []
        holders = self.holders()
        here = [note for note in self.others.values() if self.is_here(note) and note not in holders]
        return [note for note in here if not (note.is_final or self.objection(note))]

    def is_level(self, note: RoundNote | None) -> bool:
        """Whether a note is of this member's run, round and model."""
        if note is None or note.plan != self.own.plan:
            return False
        ours, theirs = self.own.position, note.position
        return (ours.round, ours.model) == (theirs.round, theirs.model)

    def is_excused(self, seat: int, note: RoundNote | None) -> bool:
        """Whether nobody waits for a seat: its time is up, or it is away and has been left out."""
        if seat in self._excused or (note is not None and self._has_left(note)):
            return True
        if note is not None and self.is_here(note):
            return False
        position = self.own.position
        has_given = any(term.seat == seat and not term.is_stand_in for term in position.terms)
        return position.round > 0 and not has_given

    def _has_left(self, note: RoundNote) -> bool:
        """Its last update is still waited for while that can be fetched."""
        is_giving = self._offer_of(note) is not None and self.is_here(note)
        return note.has_left and note.plan == self.own.plan and not is_giving

    def leader(self) -> RoundNote | None:
        """The member whose model this one has to reach; None if it has that."""
        notes = [note for note in self.others.values() if self._may_lead(note)]
        best = max([*notes, self.own], key=_rank)
        return None if best is self.own or self.is_level(best) else best

    def _may_lead(self, note: RoundNote) -> bool:
        own = self.own
        if note.plan is None or note.plan.run < own.run or not self.is_here(note):
            return False
        is_same_run = note.plan == own.plan
        if own.is_sealed or note.position.model in self.invalid:
            return False
        if own.position.round and not is_same_run:
            return False
        nodes = [holder and holder.node for holder in self.holders(note.plan)]
        if note.node not in nodes or own.node not in nodes:
            return False
        return not (is_same_run and nodes.index(note.node) in self._excused)

    # --- a round ---------------------------------------------------------------------------------

    def can_follow(self, leader: RoundNote) -> bool:
        """Whether adding its terms leads to its model."""
        ours, theirs = self.own.position, leader.position
        is_next = (theirs.round, theirs.base) == (ours.round + 1, ours.model)
        is_usable = all(self._is_usable(term.update) for term in theirs.terms)
        return leader.plan == self.own.plan and is_next and is_usable

    def needs(self) -> dict[bytes, Need]:
        """The blobs that this member works with."""
        holders = self.holders()
        terms = self.own.position.terms
        needs = {}
        if (leader := self.leader()) is not None:
            if not self.can_follow(leader):
                return {leader.position.model: Need(self._model_bytes, leader.node)}
            terms = leader.position.terms
        for term in () if self.own.is_final else terms:
            holder = holders[term.seat]
            needs[term.update.digest] = Need(term.update.nbytes, holder.node if holder else "")
        for note in filter(None, holders):
            if (offer := self._offer_of(note)) is not None and self._is_usable(offer):
                needs[offer.digest] = Need(offer.nbytes, note.node)
        return needs

    def awaited(self) -> list[int]:
        """The seats without which this member cannot finish the round."""
        holders = self.holders()
        if (leader := self.leader()) is not None:
            return [seat for seat, note in enumerate(holders) if note is leader]
        return [
            seat
            for seat, note in enumerate(holders)
            if not (self._has_delivered(note) or self.is_excused(seat, note))
        ]

    def next_action(self) -> Add | Take | None:
        """What is to be done to the model now; a step that leaves it as it is, is taken here."""
        leader = self.leader()
        if leader is not None:
            return self._reach(leader)
        self.state(wants=b"")
        own = self.own
        if own.plan is None:
            self._gather()
        elif not (own.is_final or self.awaited()):
            if any(map(self._offer_of, self.holders())):
                return Add(self._terms())
            # all are done before their time
            self.state(position=replace(own.position, round=own.plan.rounds, base=b""), offer=None)
        return self._fall_back()

    def on_added(self, terms: tuple[Term, ...], model: bytes) -> None:
        """The terms have been added, and the model has this digest."""
        before = self.own.position
        fresh = {term.seat: term.update.steps for term in terms if not term.is_stand_in}
        steps = sum(fresh.values())
        is_complete = len(fresh) == len(before.missed)
        position = Position(
            round=before.round + 1,
            age=min(before.age + steps, AGE_MAX),
            model=model,
            base=before.model,
            terms=terms,
            missed=tuple(count + (seat not in fresh) for seat, count in enumerate(before.missed)),
            steps_apart=0 if is_complete else min(before.steps_apart + steps, AGE_MAX),
        )
        self.absences.on_moved(before, position)
        self.has_skipped |= self.own.offer is None
        self.state(position=position, offer=None, wants=b"")

    def on_taken(self, note: RoundNote) -> None:
        """The model is that of this note; an update of the same round is still of use."""
        own = self.own
        rounds = note.position.round - own.position.round
        self.has_skipped |= rounds > (own.offer is not None)
        offer = own.offer if note.plan == own.plan and not rounds else None
        if note.plan != own.plan:
            self._excused.clear()
        if note.plan != own.plan or note.fallback_round:
            self.absences = MissedRounds()
        self.absences.on_moved(own.position, note.position)
        self.state(plan=note.plan, position=note.position, fallback_round=note.fallback_round)
        self.state(offer=offer, wants=b"")

    def waited_s(self, now: float) -> float:
        """For how long no member has said anything new, and no byte has moved."""
        return now - self._progress_at

    def excuse(self, seats: Collection[int], now: float) -> None:
        """Go on without these seats."""
        holders = self.holders()
        for seat in seats:
            note = holders[seat]
            self._excused[seat] = note.version if note is not None else -1
        self._progress_at = now

    def _gather(self) -> None:
        notes = self.gathered()[: self.own.members]
        if len(notes) == self.own.members and notes[0] is self.own:
            position = replace(self.own.position, missed=(0,) * len(notes))
            self.state(plan=make_plan(notes), position=position)

    def unheard(self) -> list[int]:
        """The seats that are waited for, and whose note has not arrived."""
        holders = enumerate(self.holders())
        return [seat for seat, note in holders if note is None and not self.is_excused(seat, None)]

    def _fall_back(self) -> Take | None:
        """Take the earlier model; the terms stay, so that those behind can still follow."""
        own, before = self.own, self.absences.before
        if before is None or not (own.is_final and self.absences.owing):
            return None
        is_settled = any(note and self.is_level(note) and note.is_sealed for note in self.holders())
        if is_settled or self.unheard():
            return None
        position = replace(own.position, age=before.age, model=before.model, steps_apart=0)
        return Take(replace(own, position=position, fallback_round=before.round))

    def _reach(self, leader: RoundNote) -> Add | Take | None:
        theirs = leader.position
        if self.can_follow(leader):
            self.state(wants=b"")
            is_here = all(self._holds(term.update) for term in theirs.terms)
            return Add(theirs.terms) if is_here else None
        if self._blobs.get(theirs.model) is not None:
            return Take(leader)
        self.state(wants=theirs.model)
        return None

    def _terms(self) -> tuple[Term, ...]:
        last = {term.seat: term.update for term in self.own.position.terms}
        terms = []
        for seat, note in enumerate(self.holders()):
            is_banned = note is not None and note.node in self.banned
            if (offer := self._offer_of(note)) is not None and self._holds(offer):
                terms.append(Term(seat, offer, is_stand_in=False))
            elif seat in last and self._holds(last[seat]) and not is_banned:
                terms.append(Term(seat, last[seat], is_stand_in=True))
        return tuple(terms)

    def _offer_of(self, note: RoundNote | None) -> RoundUpdate | None:
        return note.offer if note is not None and self.is_level(note) else None

    def _has_delivered(self, note: RoundNote | None) -> bool:
        if note is None or not self.is_level(note):
            return False
        if note.offer is None:
            return note.is_done
        return self._holds(note.offer) or not self._is_usable(note.offer)

    def _is_usable(self, update: RoundUpdate) -> bool:
        return update.nbytes > 0 and update.digest not in self.invalid

    def _holds(self, update: RoundUpdate) -> bool:
        return self._is_usable(update) and self._blobs.get(update.digest) is not None


def _rank(note: RoundNote) -> tuple[bool, int, int, int, int]:
    """The most rounds lead, then a fallback, then the most steps, then the lowest id."""
    position, is_in_run = note.position, note.plan is not None
    return is_in_run, position.round, note.fallback_round, position.age, -int(note.node, 16)


@lru_cache(maxsize=64)
def _difference(ours: bytes, theirs: bytes) -> str:
    """How two models' settings differ, if that keeps them apart."""
    if ours == theirs or not (ours and theirs):
        return ""
    try:
        verdict = compare(Settings.decode(ours), Settings.decode(theirs))
    except WireError as error:
        return str(error)
    return "" if verdict.may_mix else verdict.text
