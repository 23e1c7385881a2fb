"""Finds the slow members whose data the fast ones outvote, so that a node can wait for them.

In gossip, a member's data count in proportion to its steps. They count too little under a quarter
of the mean speed, or a sixteenth of the highest, since many slow members pull the mean down.
Waiting costs steps, so the member is *outvoted* only if that does harm. The first of these that is
known decides:

    class counts    some class of the member counts too little as well
    class counts    they are like those of the faster members, so there is no harm
    losses          the model fits the member's rows far worse than theirs
    nothing         after `_UNKNOWN_S`, its data are taken to be unlike theirs

Waiting hides its own cause. So while anybody is outvoted, each member is judged by the highest
speed that it has had, and a loss that was once far worse stays on record.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping
from statistics import fmean, stdev

import numpy as np
from numpy.typing import NDArray

TOO_LITTLE = 0.25
"""Of its intended share."""
SLOWER_MAX = 100
"""To wait for a member that is over so many times slower than the fastest would halt the swarm."""
_UNKNOWN_S = 30.0
_ALIKE = 0.35
"""Rounding to a factor of two can put equal mixes of classes a third apart, in total variation."""
_ROWS_MIN = 8
"""So few rows of a class may all be at one member by chance."""
_LOSSES_MIN, _LOSSES_KEPT = 3, 30
_WORSE_BY_FALL, _WORSE_BY_LOSS = 0.25, 0.5
"""A loss is far worse if the gap exceeds these parts of the others' progress and of their loss. The
first spares like data that the fast members have overfitted, and the second a restarted node."""

ClassRows = Callable[[str], NDArray[np.float64] | None]
"""Returns a member's rows of each class; None if it states none."""


class Outvoting:
    """One node's view of who is outvoted.

    Attributes:
        outvoted: the ids of those members.
        speeds: the steps a second that the members would take if nobody waited.
        first_loss: the first that this node has had; NaN until then.
    """

    def __init__(self) -> None:
        self.outvoted: set[str] = set()
        self.speeds: dict[str, float] = {}
        self.first_loss = math.nan
        self._too_little_since: dict[str, float] = {}
        self._losses: dict[str, deque[float]] = {}
        self._fitted_worse: set[str] = set()

    def on_loss(self, member: str, loss: float) -> None:
        """Take a new training loss of a member, which may be this node."""
        self._losses.setdefault(member, deque(maxlen=_LOSSES_KEPT)).append(loss)

    def update(
        self, speeds: Mapping[str, float], shares: Mapping[str, float], rows: ClassRows, now: float
    ) -> None:
        """Judge the members that train now.

        Args:
            speeds: their steps a second.
            shares: that they are meant to have; one that is missing gets an equal share.
        """
        before = self.speeds if self.outvoted else {}
        self.speeds = speeds = {one: max(own, before.get(one, 0.0)) for one, own in speeds.items()}
        self._losses = {one: kept for one, kept in self._losses.items() if one in speeds}
        shares = {one: shares.get(one, 1 / len(speeds)) for one in speeds}
        mean = fmean(speeds.values(), shares.values()) if any(shares.values()) else 0.0
        mean = max(mean, TOO_LITTLE * max(speeds.values(), default=0.0))
        since = self._too_little_since = {
            one: self._too_little_since.get(one, now)
            for one, speed in speeds.items()
            if speed < TOO_LITTLE * mean
        }
        self._fitted_worse &= since.keys()
        counted = {one: own for one in speeds if since and (own := rows(one)) is not None}
        if len({own.size for own in counted.values()}) > 1:
            counted = {}
        paces = {one: speeds[one] / mean for one in counted}
        has_all = counted.keys() >= speeds.keys() - since.keys()
        neglected = _neglected_classes(counted, shares, paces) if counted and has_all else None
        self.outvoted = {one for one in since if self._is_harmed(one, counted, neglected, now)}

    def _faster_than(self, member: str) -> list[str]:
        return [
            one
            for one, speed in self.speeds.items()
            if self.speeds[member] < TOO_LITTLE * speed and one not in self._too_little_since
        ]

    def _is_harmed(
        self,
        member: str,
        counted: Mapping[str, NDArray[np.float64]],
        neglected: NDArray[np.bool_] | None,
        now: float,
    ) -> bool:
        faster, own = self._faster_than(member), counted.get(member)
        has_counts = own is not None and neglected is not None
        if own is not None and neglected is not None:
            if (own[neglected] >= _ROWS_MIN).any():
                return True
            if all(_distance(own, counted[one]) <= _ALIKE for one in faster):
                return False
        is_worse = member in self._fitted_worse or self._is_fitted_worse(member, faster)
        if is_worse:
            self._fitted_worse.add(member)
        elif is_worse is None:
            return not has_counts and now - self._too_little_since[member] >= _UNKNOWN_S
        return is_worse

    def _is_fitted_worse(self, member: str, faster: Collection[str]) -> bool | None:
        """Compare the mean losses, less two standard errors; None if too few are known."""
        own = self._losses.get(member, ())
        others = [loss for one in faster for loss in self._losses.get(one, ())]
        if min(len(own), len(others)) < _LOSSES_MIN:
            return None
        usual = fmean(others)
        error = math.hypot(*(stdev(losses) / math.sqrt(len(losses)) for losses in (own, others)))
        fall = 0.0 if math.isnan(self.first_loss) else self.first_loss - usual
        bound = max(_WORSE_BY_FALL * fall, _WORSE_BY_LOSS * abs(usual))
        return fmean(own) - usual - 2 * error > bound


def are_alike(members: Collection[str], rows: ClassRows) -> bool:
    """Whether all these members state their classes, and have about the first one's mix of them."""
    stated = [own for one in members if (own := rows(one)) is not None]
    is_whole = len(stated) == len(members) and len({own.size for own in stated}) == 1
    return is_whole and all(_distance(own, stated[0]) <= _ALIKE for own in stated)


def _neglected_classes(
    rows: Mapping[str, NDArray[np.float64]], shares: Mapping[str, float], paces: Mapping[str, float]
) -> NDArray[np.bool_]:
    """Return which classes count too little, if each member's steps are so many times the mean."""
    intended = np.array([shares[one] * own / own.sum() for one, own in rows.items()])
    actual = np.array([paces[one] for one in rows]) @ intended
    neglected: NDArray[np.bool_] = actual < TOO_LITTLE * intended.sum(axis=0)
    return neglected


def _distance(rows: NDArray[np.float64], other: NDArray[np.float64]) -> float:
    """Return the total variation between two mixes of classes."""
    return float(np.abs(rows / rows.sum() - other / other.sum()).sum() / 2)
