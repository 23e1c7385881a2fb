"""The end of a lockstep: its members have one digest, so they seal the model without moving it.

Once all are done, the one with the lowest id states a candidate. Each signs the newest candidate
that names it, and whoever sees all receipts has the seal (`core/results/seal.py`). If a member is
excused meanwhile, the next candidate goes without it.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pfl.core.results.seal import Candidate, IsSigned, Seal, Site, Unsigned, Why
from p2pfl.core.wire.messages import AGE_MAX
from p2pfl.lockstep.rules.notes import RoundNote
from p2pfl.lockstep.rules.rounds import Rounds
from p2pfl.support.units import count_text, list_text

_ENDING_CHARS = 200


@dataclass(frozen=True, slots=True)
class Ending:
    """The decisions of a member that has the final model.

    Attributes:
        layout: its digest.
        is_signed: checks a receipt; None in an open swarm.
    """

    rounds: Rounds
    swarm: str
    layout: str
    is_signed: IsSigned | None

    def to_sign(self, today: float) -> Candidate | None:
        """The candidate that this member is to sign now; it may be a new one of its own."""
        own = self.rounds.own
        newest = self._newest()
        if not own.is_sealed and self._needs_candidate(newest) and not self.awaited():
            return self._candidate(newest.number + 1 if newest else 1, today)
        is_named = newest is not None and own.node in (site.node for site in newest.sites)
        return newest if is_named and newest != own.candidate else None

    def seal(self) -> Seal | None:
        """A seal of the model that has all its receipts."""
        notes = self._level()
        for candidate in self._candidates():
            receipts = [n.receipt for n in notes if n.receipt and n.candidate == candidate]
            seal = Seal(candidate, tuple(sorted(receipts, key=lambda receipt: receipt.node)))
            if len(receipts) == len(candidate.sites) and not seal.defect(self.is_signed):
                return seal
        return None

    def awaited(self) -> list[int]:
        """The seats on which the seal waits; once it is here, those that may still need it."""
        rounds = self.rounds
        others = {seat: note for seat, note in self._seated().items() if note is not rounds.own}
        if rounds.own.is_sealed:
            return [seat for seat, note in others.items() if note and self._lacks_seal(note)]
        if late := [seat for seat, note in others.items() if not self._is_ready(note)]:
            return late
        notes = {seat: note for seat, note in others.items() if note is not None}
        newest = self._newest()
        if newest is None or self._needs_candidate(newest):
            first = min(notes, key=lambda seat: notes[seat].node, default=None)
            return [first] if first is not None and notes[first].node < rounds.own.node else []
        named = {site.node for site in newest.sites}
        asked = {seat: note for seat, note in notes.items() if note.node in named}
        # if all have signed and there is no seal, a receipt is false
        return [seat for seat, note in asked.items() if note.candidate != newest] or list(asked)

    def trainers(self) -> set[str]:
        """Return the ids of those whose steps are in the model, also those they came back with."""
        own = self.rounds.own
        plan, position = own.plan, own.position
        assert plan is not None
        seats = {term.seat for term in position.terms}
        if position.base or own.fallback_round:  # else `round` counts rounds that never were
            seats |= {seat for seat, count in enumerate(position.missed) if count < position.round}
        holders = self.rounds.holders()
        heirs = {note.node for seat in seats if (note := holders[seat]) is not None}
        return heirs | {plan.seats[seat].node for seat in seats}

    def _seated(self) -> dict[int, RoundNote | None]:
        """The seats that are not excused."""
        rounds = self.rounds
        holders = enumerate(rounds.holders())
        return {seat: note for seat, note in holders if not rounds.is_excused(seat, note)}

    def _is_ready(self, note: RoundNote | None) -> bool:
        return note is not None and note.is_done and self.rounds.is_level(note)

    def _lacks_seal(self, note: RoundNote) -> bool:
        plan = self.rounds.own.plan
        is_of_run = plan is not None and note.plan in (None, plan) and note.run <= plan.run
        return is_of_run and not note.is_sealed

    def _level(self) -> list[RoundNote]:
        rounds = self.rounds
        notes = {note.node: note for note in rounds.holders() if note and rounds.is_level(note)}
        return list((notes | {rounds.own.node: rounds.own}).values())

    def _candidates(self) -> list[Candidate]:
        """Those of this model, newest first."""
        own = self.rounds.own
        ours = self.swarm, self.layout, own.plan and own.plan.run, own.position.model
        stated = {note.candidate for note in self._level() if note.candidate is not None}
        fitting = (c for c in stated if c.ending and (c.swarm, c.layout, c.run, c.model) == ours)
        return sorted(fitting, key=lambda one: (one.number, one.digest), reverse=True)

    def _newest(self) -> Candidate | None:
        return next(iter(self._candidates()), None)

    def _signers(self) -> list[RoundNote]:
        own = self.rounds.own
        notes = {note.node: note for note in self._seated().values() if note} | {own.node: own}
        return [notes[node] for node in sorted(notes)]

    def _needs_candidate(self, newest: Candidate | None) -> bool:
        """Whether there is none, or it names a member that is no longer waited for."""
        signers = {note.node for note in self._signers()}
        return newest is None or not {site.node for site in newest.sites} <= signers

    def _candidate(self, number: int, today: float) -> Candidate:
        own = self.rounds.own
        plan, position = own.plan, own.position
        assert plan is not None
        seated = self._seated()
        gone = [seat for index, seat in enumerate(plan.seats) if index not in seated]
        missed = [
            f"{seat.name} gave nothing in {count}"
            for seat, count in zip(plan.seats, position.missed, strict=True)
            if count
        ]
        ending = f"the lockstep of {count_text(plan.rounds, 'round')} is over"
        if own.fallback_round:
            ending += (
                f"; this is the model of round {own.fallback_round}, the last that all trained"
            )
        ending += f"; {list_text(missed)}" if missed else ""
        return Candidate(
            swarm=self.swarm,
            layout=self.layout,
            run=plan.run,
            era=1,
            number=min(number, AGE_MAX),
            age=position.age,
            model=position.model,
            sites=tuple(Site(note.node, note.name, note.rows) for note in self._signers()),
            unsigned=tuple(Unsigned(seat.node, seat.name, Why.DROPPED) for seat in gone),
            members=0,  # the model is the last one, and was not chosen by its score
            ending=ending[:_ENDING_CHARS],
            at=today,
        )
