"""Compares two models by the held-out scores of several members, pooled by their rows.

Each member scores its own estimate of the swarm's mean, and states the result in its status. A
member is only ever compared with itself on the same rows, so test sets may differ and change.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from p2pfl.core.results.score import Score
from p2pfl.models.score_watch import noise_of

STATUS_KEY = "held_out"
CLEARLY = 2.0
"""A `Lead` of so many standard errors is no luck."""
_ROWS_MAX = 10**9


class HeldOut(NamedTuple):
    """What a member states of its latest evaluation.

    Attributes:
        test_set: changes with its test data.
        best_accuracy, best_loss: of its best model before that evaluation, on the same rows.
        untested: changes whenever it gets training data that its test data do not stand for. It is
            0 until then.
        overfits: it finds that further training only makes the model worse.
    """

    rows: int
    test_set: int
    accuracy: float | None
    loss: float | None
    best_accuracy: float | None
    best_loss: float | None
    has_all_classes: bool = False
    untested: int = 0
    overfits: bool = False

    @classmethod
    def parse(cls, value: Any) -> HeldOut | None:
        """Read a peer's statement, which may be any value; None if it is not well formed."""
        if not isinstance(value, list) or len(value) < len(cls._fields):
            return None
        stated = cls(*value[: len(cls._fields)])
        counts, figures = (*stated[:2], *stated[6:]), stated[2:6]
        is_typed = all(isinstance(one, int) for one in counts) and all(
            one is None or isinstance(one, float) for one in figures
        )
        return stated if is_typed and 0 < stated.rows <= _ROWS_MAX else None

    def of_best(self) -> HeldOut:
        """Return the score of its best model in place of that of the present one."""
        return self._replace(accuracy=self.best_accuracy, loss=self.best_loss)


type Scores = Mapping[str, HeldOut]
"""By the id of the member."""


class Lead(NamedTuple):
    """By how many standard errors one model is better than another, in each figure."""

    accuracy: float
    loss: float

    @property
    def overall(self) -> float:
        """The accuracy decides beyond its noise, since the loss often rises while it still does."""
        return self.accuracy if abs(self.accuracy) > 1 or not self.loss else self.loss


def lead(now: Score, before: Score, *, on_same_rows: bool = True) -> Lead:
    """Compare two scores; a figure that one of them lacks gives 0."""
    rows, accuracy, loss = min(now.samples, before.samples), 0.0, 0.0
    if rows and now.accuracy is not None and before.accuracy is not None:
        accuracy = (now.accuracy - before.accuracy) / (noise_of(Score(now.accuracy, 0, rows)) / 2)
    if rows and now.loss is not None and before.loss is not None and now.loss != before.loss:
        scatter = max(abs(now.loss), abs(before.loss))  # a row's loss scatters by about its mean
        if on_same_rows and now.accuracy is not None:
            scatter = min(scatter, 1.0)  # on one row, two classifiers differ by about a nat at most
        loss = (before.loss - now.loss) * math.sqrt(rows) / scatter
    return Lead(accuracy, loss)


def pooled_lead(now: Scores, before: Scores) -> Lead:
    """Compare the members' scores with earlier ones.

    A member's own best model stands in where `before` has no score of its present test data.
    """
    pairs = [
        (one, old if (old := before.get(node)) and old[:2] == one[:2] else one.of_best())
        for node, one in now.items()
    ]
    accuracy = _means((new.rows, new.accuracy, old.accuracy) for new, old in pairs)
    loss = _means((new.rows, new.loss, old.loss) for new, old in pairs)
    rows = sum(one.rows for one in now.values())
    return lead(Score(accuracy[0], loss[0], rows), Score(accuracy[1], loss[1], rows))


def _means(
    figures: Iterable[tuple[int, float | None, float | None]],
) -> tuple[float | None, float | None]:
    """Average the new and the old figure by rows, over the members that have both."""
    known = [(rows, new, old) for rows, new, old in figures if new is not None and old is not None]
    if not (total := sum(rows for rows, _, _ in known)):
        return None, None
    return (
        sum(rows * new for rows, new, _ in known) / total,
        sum(rows * old for rows, _, old in known) / total,
    )
