"""Finds how the batches of this member's BatchNorm layers differ from those of all members.

Statistics move with the weights, often by more than they differ between members. So a member
states the span of the run in which it has measured them, and each peer compares them with its own
of that span. Only the differences are kept, since those last.

The members' weights differ too, by a few updates. With raw inputs that moves a layer's means by
several deviations, and correcting it costs ten points or more. So a difference counts only as far
as it exceeds the *drift*: the change of this member's own statistics from one span to the next.

Statistics are (2, channels): the means, and the standard deviations. They are NaN for a layer that
has seen no batch. Corrections have the same shape: the shifts, and the scales.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.updates.rules.model.update import BatchStatistics

_SPANS_KEPT = 32
_SMOOTHING = 0.3
_DRIFT_SMOOTHING = 0.2
_TIMES_DRIFT = 3
"""In squares. With 1, a raw table with disjoint classes still lost three points in a long run."""
_BOUNDS = np.array([[100], [0.999]], np.float32)
"""Of a `_difference`. They keep the correction finite, whatever a peer sends."""


class NormCorrection:
    """One member's comparison with the others, for layers with so many channels each."""

    def __init__(self, channels: Sequence[int]) -> None:
        self._channels = np.array(channels)
        self._starts = self._channels.cumsum() - self._channels
        self._own = deque[tuple[int, int, Vector]](maxlen=_SPANS_KEPT)
        self._drift = np.full(len(channels), np.nan)
        self._differences: dict[str, Vector] = {}
        self._none = np.zeros((2, sum(channels)), np.float32)

    def record_own(self, begin: int, end: int, statistics: Vector) -> BatchStatistics:
        """Keep this member's statistics of a span of the run, and return them for sending."""
        if self._own:
            found = self._squares(_difference(self._own[-1][2], statistics))
            smoothed = self._drift + _DRIFT_SMOOTHING * (found - self._drift)
            self._drift = np.where(np.isnan(smoothed), np.fmax(found, self._drift), smoothed)
        while self._own and self._own[-1][1] > begin:  # the run has been set back
            self._own.pop()
        self._own.append((begin, end, statistics))
        with np.errstate(all="ignore"):
            logs = np.log(statistics[1]).astype("<f2")
            ratios = (statistics[0] / np.exp(logs, dtype=np.float32)).astype("<f2")
        return BatchStatistics(begin, end, ratios.tobytes() + logs.tobytes())

    def compare(self, peer: str, theirs: BatchStatistics) -> None:
        """Take a peer's statistics, unless this member has none of that span and those layers."""
        overlaps = [
            (float(length), own)
            for begin, end, own in self._own
            if (length := min(end, theirs.end) - max(begin, theirs.begin)) > 0
        ]
        if not overlaps or len(theirs.values) != 2 * self._none.size:
            return
        lengths, owns = zip(*overlaps, strict=True)
        with np.errstate(all="ignore"):
            ratios, logs = np.frombuffer(theirs.values, "<f2").astype(np.float32).reshape(2, -1)
            stated = np.array([ratios * np.exp(logs), np.exp(logs)])
            found = _difference(np.average(owns, 0, lengths), stated)
        known = self._differences.get(peer, self._none)
        self._differences[peer] = known + np.float32(_SMOOTHING) * np.nan_to_num(found - known)

    def correction(self, shares: Mapping[str, float]) -> Vector:
        """Return what leads to the pooled statistics of the members with these shares."""
        distances, contrasts = np.stack([self._beyond_drift(key) for key in shares], 1)
        # each member's statistics, where this one's have a mean of 0 and a variance of 1
        means, variances = distances / np.sqrt(1 - contrasts), (1 + contrasts) / (1 - contrasts)
        weights = list(shares.values())
        mean = np.average(means, 0, weights)
        deviation = np.sqrt(np.average(variances + (means - mean) ** 2, 0, weights))
        return np.array([-mean / deviation, 1 / deviation], np.float32)

    def spread(self, correction: Vector) -> float:
        """Return the share of the variance that is due to the correction, in the worst layer."""
        between = float(self._squares(correction - np.array([[0], [1]], np.float32)).max())
        return between / (1 + between)

    def _beyond_drift(self, member: str) -> Vector:
        """Shrink each layer's difference, as the estimator of James and Stein does."""
        difference = self._differences.get(member, self._none)
        with np.errstate(all="ignore"):
            kept = np.fmax(1 - _TIMES_DRIFT * self._drift / self._squares(difference), 0)
        return difference * np.repeat(kept, self._channels).astype(np.float32)

    def _squares(self, difference: Vector) -> Vector:
        """Return the mean square of each layer."""
        means: Vector = np.add.reduceat(np.square(difference).sum(0), self._starts) / self._channels
        return means


def _difference(own: Vector, other: Vector) -> Vector:
    """Return the distance of the means, and the contrast of the variances from -1 to 1.

    Both are relative to the two variances together, since a channel may be dead at one member.
    """
    with np.errstate(all="ignore"):
        variance = (own[1] ** 2 + other[1] ** 2) / 2
        found = (other[0] - own[0]) / np.sqrt(variance), 1 - own[1] ** 2 / variance
        bounded: Vector = np.array(found, np.float32).clip(-_BOUNDS, _BOUNDS)
    return bounded
