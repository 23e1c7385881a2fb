"""Pools a trainer's scores in a meeting, and applies the policy of `Swarm.is_best` to them."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from p2pfl.epochs.rules.collectives.best import ScoreVerdict
from p2pfl.epochs.rules.model.notes import CallPart
from p2pfl.loop.run.scores import part_of
from p2pfl.loop.run.together import Together


class TrainerScores:
    """All methods run in the trainer's thread.

    Args:
        me: this member's key.
        tells_rows: False if the number of its rows is withheld.

    Attributes:
        may_decide: the latest scores count for the best model, the patience and the rate.
        forget_best: is called when the trainer's earlier scores have become void.
    """

    def __init__(self, together: Together, me: str, *, tells_rows: bool) -> None:
        self.may_decide = False
        self.forget_best: Callable[[], None] = lambda: None
        self._together = together
        self._best = together.scoreboard.best
        self._me = me
        self._tells_rows = tells_rows

    def pool(self, scores: Mapping[str, float], rows: Callable[[str], int]) -> dict[str, float]:
        """Return the swarm's scores; `rows` gives those behind each own score, or 0 if unknown."""
        own = part_of(scores, rows=bool(scores))
        if self._tells_rows:
            weighted = (one._replace(rows=float(rows(one.name or ""))) for one in own.scores)
            own = own._replace(scores=tuple(weighted))
        means = self._together.mean(own)
        self._together.scoreboard.is_heeded = True
        self.may_decide = self._best.verdict is not ScoreVerdict.IGNORED
        if self._best.verdict is ScoreVerdict.VOIDS_EARLIER:
            self.forget_best()
        return {**scores, **{name: mean for name, mean in means.items() if name is not None}}

    def on_own_score(self) -> None:
        """Take note of a score before any other member has come, which a newcomer will void."""
        self._best.on_mean([CallPart(self._me, standing=self._best.standing(()))])


def worst_score(mode: str) -> float:
    """Return the score that any other beats, in the mode "min" or "max"."""
    return math.inf if mode == "min" else -math.inf


def reset_plateau(scheduler: Any) -> None:
    """Have a scheduler like `ReduceLROnPlateau` take its next score as an improvement."""
    if hasattr(scheduler, "best") and hasattr(scheduler, "mode"):
        scheduler.best = worst_score(scheduler.mode)
