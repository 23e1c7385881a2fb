"""Decides whether a lockstep's last model, or the last one that all members trained, is its result.

A missing member's last update stands in for it, and is added again in every round. That keeps its
place for when it comes back, but even one such round can cost a member over five points of accuracy
(`benchmarks/absence.py`). Back again, it repairs the model in about as many rounds as it missed.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pfl.lockstep.rules.notes import Position


@dataclass(slots=True)
class MissedRounds:
    """What the members have missed and not yet made up for, as one of them has seen it.

    Attributes:
        before: the position at which the first of them went missing; None if nothing is owed.
        owed: for each seat, the rounds that it has missed less those that it has given since.
    """

    before: Position | None = None
    owed: tuple[int, ...] = ()

    @property
    def owing(self) -> list[int]:
        """The seats for whose sake the run would fall back to `before` if it ended now."""
        return [seat for seat, rounds in enumerate(self.owed) if rounds]

    def begin(self, position: Position) -> None:
        """Note that a member is missing in the round after this position, which all trained."""
        self.before = position
        self.owed = (0,) * len(position.missed)

    def on_moved(self, old: Position, new: Position) -> None:
        """Count the rounds between two positions of one run."""
        if self.before is None:
            return
        # a position without a base has skipped the rounds for which nobody had steps left
        rounds = new.round - old.round if new.base else 0
        missed = [max(now - then, 0) for now, then in zip(new.missed, old.missed, strict=True)]
        self.owed = tuple(
            max(owed + count - max(rounds - count, 0), 0)
            for owed, count in zip(self.owed, missed, strict=True)
        )
        if not any(self.owed):
            self.before = None
