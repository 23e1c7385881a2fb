"""Decides whether a pooled score may be compared with earlier ones, and whether it is the best.

Scores over different members are over different validation data, so they are never compared:

    the same members as before     the score is compared with the best so far
    one of them is missing         it is ignored, until that member has been away for too long
    any other change               it voids the earlier scores

Each member sends its `Standing` with its part of a mean, and the verdict depends only on those.
So all members of a meeting decide alike, whatever their clocks say or a restart has lost.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from enum import Enum, auto

from p2pfl.epochs.rules.model.notes import CallPart, GivenScore, Standing


class ScoreVerdict(Enum):
    """How a score relates to the earlier ones."""

    COMPARABLE = auto()
    IGNORED = auto()
    VOIDS_EARLIER = auto()


class BestScores:
    """One member's record of the best scores of a run.

    Attributes:
        members: the keys of the members whose data those scores are of.
        lowest: the best value of each criterion; negated where higher is better.
        verdict: on the latest mean.
    """

    def __init__(self, members: Iterable[str] = (), lowest: dict[str, float] | None = None) -> None:
        self.members = frozenset(members)
        self.lowest = lowest or {}
        self.verdict = ScoreVerdict.IGNORED

    def standing(self, given_up: Iterable[str]) -> Standing:
        """Return the record for the wire, with the members that have been away for too long."""
        lowest = tuple(GivenScore(name, value) for name, value in self.lowest.items())
        return Standing(tuple(sorted(self.members)), lowest, tuple(sorted(given_up)))

    def on_mean(self, parts: Sequence[CallPart]) -> None:
        """Judge a mean. A part without a standing is a score of other weights than the rest."""
        self.verdict = ScoreVerdict.IGNORED
        standings = [part.standing for part in parts if part.standing is not None]
        present = frozenset(part.member for part in parts)
        missing = {key for one in standings for key in one.members} - present
        if len(standings) < len(parts) or any(missing - set(one.given_up) for one in standings):
            return
        self.verdict, self.members = ScoreVerdict.COMPARABLE, present
        for score in (score for one in standings for score in one.lowest):
            self.beats(score.name or "", score.value)
        if any(one.members and set(one.members) != present for one in standings):
            self.verdict, self.lowest = (
                ScoreVerdict.VOIDS_EARLIER,
                dict.fromkeys(self.lowest, math.inf),
            )

    def beats(self, criterion: str, value: float) -> bool:
        """Whether a value is the lowest so far; the first always is, so that a file exists."""
        is_first = criterion not in self.lowest
        if self.verdict is ScoreVerdict.IGNORED:
            return is_first
        if is_lower := value < self.lowest.setdefault(criterion, math.inf):
            self.lowest[criterion] = value
        return is_first or is_lower
