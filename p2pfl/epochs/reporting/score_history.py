"""The results of `Swarm.mean` over one run, as curves for the page and the report.

Its size is bounded, since it is in each status and each checkpoint. Checkpoints and sealed models
keep it as the text `Provenance.score_history`, which is "1:" and the JSON of `Curves`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pydantic import TypeAdapter, ValidationError

from p2pfl.support.units import list_text

CURVES_MAX = 12
POINTS_MAX = 120
_VERSION = "1:"
_VALUE_MAX = 1e300
"""A larger score counts as infinite, since the arithmetic of an axis would overflow."""


class Point(NamedTuple):
    """One score.

    Attributes:
        share: of the run, at its meeting.
        value: None if it is not finite.
        lacking: names the members whose scores are not in it; empty if all are.
    """

    share: float
    value: float | None
    lacking: str


@dataclass
class Curves:
    """The points of a run by the name of their score; `has_more` if names were left out."""

    run: int = 0
    curves: dict[str, list[Point]] = field(default_factory=dict)
    has_more: bool = False


_ADAPTER = TypeAdapter(Curves)


def curves_of(text: str, run: int) -> Curves:
    """Read a stored history; one of another run or an unknown version is empty."""
    with suppress(ValidationError):
        found = _ADAPTER.validate_json(text.removeprefix(_VERSION))
        if found.run == run:
            return found
    return Curves(run)


class ScoreHistory:
    """Goes on from a stored history, if that is of this run."""

    def __init__(self, run: int, stored: str = "") -> None:
        self._kept = curves_of(stored, run)
        self._share: float | None = None  # of this process's latest mean
        self._uses: Counter[str] = Counter()  # of each name, at that share

    def record(
        self, share: float, scores: Mapping[str | None, float], lacking: Sequence[str]
    ) -> None:
        """Add a mean. A name that comes again at the same share has a second curve."""
        if self._share is None:  # a restart may go back in the schedule
            self._forget_from(share)
        if share != self._share:
            self._share, self._uses = share, Counter()
        curves, absent = self._kept.curves, list_text(lacking, 3) if lacking else ""
        for key, value in scores.items():
            name = key or "score"
            self._uses[name] += 1
            if self._uses[name] > 1:
                name += f" ({self._uses[name]})"
            if name not in curves and len(curves) >= CURVES_MAX:
                self._kept.has_more = True
                continue
            points = curves.setdefault(name, [])
            points.append(Point(share, value if abs(value) <= _VALUE_MAX else None, absent))
            if len(points) > POINTS_MAX:
                del points[_most_crowded(points)]

    def _forget_from(self, share: float) -> None:
        self._kept.curves = {
            name: earlier
            for name, points in self._kept.curves.items()
            if (earlier := [point for point in points if point.share < share])
        }

    def describe(self) -> dict[str, Any]:
        """Return its entries in the `progress` of the status."""
        return {
            "scores": {name: [*map(list, points)] for name, points in self._kept.curves.items()},
            "has_more_scores": self._kept.has_more,
        }

    def as_text(self) -> str:
        """Serialise it; empty if the script has pooled nothing."""
        return _VERSION + _ADAPTER.dump_json(self._kept).decode() if self._kept.curves else ""


def _most_crowded(points: Sequence[Point]) -> int:
    """Choose a point to drop, but no end and no extreme: at one, the script has saved its best."""
    values = {at: point.value for at, point in enumerate(points) if point.value is not None}
    extremes = {pick(values, key=values.__getitem__, default=0) for pick in (min, max)}
    inner = (at for at in range(1, len(points) - 1) if at not in extremes)
    return min(inner, key=lambda at: points[at + 1].share - points[at - 1].share)
