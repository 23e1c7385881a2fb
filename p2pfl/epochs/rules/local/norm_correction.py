"""Finds how the batches of this member's BatchNorm layers differ from those of all members.

Statistics move with the weights, often by more than they differ between members. So a member
states the span of the run in which it has measured them, and each peer compares them with its own
of that span. Only the differences are kept, since those last.

The members' weights differ too, by a few updates. With raw inputs that moves a layer's means by
several deviations, and correcting it costs ten points or more. So a difference counts only as far
as it exceeds the *drift*: the change of this member's own statistics from one span to the next.

Statistics are (2, channels): the means, and the standard deviations. They are NaN for a layer that
has seen no batch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.core.update.norm_layers import correction_towards
from p2pfl.epochs.rules.model.common import WEIGHT_MAX
from p2pfl.epochs.rules.model.update import BatchStatistics

_SPANS_KEPT = 32
_COMPARISONS_KEPT = 5
"""Their median counts, since it needs no time to build up, and ignores a step that diverged."""
_DRIFT_SMOOTHING = 0.2
_TIMES_DRIFT = 3
"""In squares. With 1, a raw table with disjoint classes still lost three points in a long run."""
_LARGE, _TIMES_CHANNEL_DRIFT = 0.5, 20
"""A channel that differs by more than both is corrected in full, even if its layer agrees."""
_DISTANCE_MAX = 100
_RATIO_MAX = 32
"""Of a mean to its deviation. Beyond it, float16 misses the mean by over 1 % of the deviation."""


class NormCorrection:
    """One member's comparison with the others, for layers with so many channels each."""

    def __init__(self, channels: Sequence[int]) -> None:
        self._channels = np.array(channels)
        self._starts = self._channels.cumsum() - self._channels
        self._own = deque[tuple[int, int, Vector]](maxlen=_SPANS_KEPT)
        self._drift = np.full(sum(channels), np.nan)
        # each has the distance of the means, the own deviations, and the peer's
        self._comparisons: dict[str, deque[Vector]] = {}
        self._medians: dict[str, Vector] = {}

    def record_own(self, begin: int, end: int, statistics: Vector) -> BatchStatistics:
        """Keep this member's statistics of a span of the run, and return them for sending."""
        if self._own:
            found = _squares(_comparison(self._own[-1][2], statistics))
            smoothed = self._drift + _DRIFT_SMOOTHING * (found - self._drift)
            self._drift = np.where(np.isnan(smoothed), np.fmax(found, self._drift), smoothed)
        while self._own and self._own[-1][1] > begin:  # the run has been set back
            self._own.pop()
        self._own.append((begin, end, statistics))
        with np.errstate(all="ignore"):
            logs = np.log(statistics[1]).astype("<f2")
            ratios = (statistics[0] / np.exp(logs, dtype=np.float32)).astype("<f2")
        means = statistics[0, np.abs(ratios) > _RATIO_MAX].astype("<f4").tobytes()
        return BatchStatistics(begin, end, ratios.tobytes() + logs.tobytes(), means=means)

    def compare(self, peer: str, theirs: BatchStatistics) -> None:
        """Take a peer's statistics, unless this member has none of that span and those layers."""
        overlaps = [
            (float(length), own)
            for begin, end, own in self._own
            if (length := min(end, theirs.end) - max(begin, theirs.begin)) > 0
        ]
        if not overlaps or len(theirs.values) != 4 * self._drift.size:
            return
        lengths, owns = zip(*overlaps, strict=True)
        with np.errstate(all="ignore"):
            own = np.average(owns, 0, lengths)
            found = _comparison(own, _stated(theirs))
        kept = self._comparisons.setdefault(peer, deque(maxlen=_COMPARISONS_KEPT))
        kept.append(np.where((np.abs(found) <= WEIGHT_MAX).all(0), found, np.nan))
        self._medians[peer] = _median(np.array(kept))

    def correction(self, shares: Mapping[str, float]) -> Vector:
        """Return what leads to the pooled statistics of the members with these shares.

        `BatchNorms.correct_by` describes its rows.
        """
        unknown = np.full((3, self._drift.size), np.nan)
        medians = np.array([self._medians.get(key, unknown) for key in shares], float)
        distances, owns, theirs = medians.swapaxes(0, 1)
        kept = np.array([self._beyond_drift(key) for key in shares])
        own = np.fmax.reduce(owns)
        with np.errstate(all="ignore"):
            # each member's statistics, where this one's have a mean of 0 and a deviation of 1
            means = np.nan_to_num(kept * distances / own)
            deviations = 1 + np.nan_to_num(kept * (theirs - owns) / own)
            weights = list(shares.values())
            mean = np.average(means, 0, weights)
            variance = np.average(deviations**2 + (means - mean) ** 2, 0, weights)
        return correction_towards(mean, variance, own)

    def spread(self, correction: Vector) -> float:
        """Return the share of the variance that is due to the correction, in the worst layer."""
        between = float(self._layer_means(correction[0] ** 2 + (correction[1] - 1) ** 2).max())
        return between / (1 + between)

    def length(self, correction: Vector) -> float:
        """Return the largest Euclidean norm of a layer's shifts, or of its changes of scale.

        The next layer sums over the channels, so many small shifts act like a large one.
        """
        squares = np.square([correction[0], correction[1] - 1])
        return float(np.add.reduceat(squares, self._starts, 1).max() ** 0.5)

    def _beyond_drift(self, member: str) -> Vector:
        """Return the share of each difference that counts, by the estimator of James and Stein."""
        if member not in self._medians:
            return np.zeros(self._drift.size, np.float32)
        squares = _squares(self._medians[member])
        with np.errstate(all="ignore"):
            noise = _TIMES_DRIFT * self._layer_means(self._drift) / self._layer_means(squares)
        # On a slow link the first comparison may stand for most of a run, so it must be clearer.
        evidence = len(self._comparisons[member]) / _COMPARISONS_KEPT
        kept = np.repeat(np.fmax(1 - noise / evidence**2, 0), self._channels)
        if evidence < 0.5:  # a single channel may differ by chance
            return kept
        return np.where(squares > np.maximum(_TIMES_CHANNEL_DRIFT * self._drift, _LARGE), 1, kept)

    def _layer_means(self, values: NDArray[Any]) -> Vector:
        means: Vector = np.add.reduceat(values, self._starts) / self._channels
        return means


def _stated(theirs: BatchStatistics) -> Vector:
    """Decode a peer's statistics; a mean that should be exact and is missing is NaN."""
    ratios, logs = np.frombuffer(theirs.values, "<f2").astype(np.float32).reshape(2, -1)
    means, is_coarse = ratios * np.exp(logs), np.abs(ratios) > _RATIO_MAX
    is_whole = len(theirs.means) == 4 * is_coarse.sum()
    means[is_coarse] = np.frombuffer(theirs.means, "<f4") if is_whole else np.nan
    return np.array([means, np.exp(logs)])


def _comparison(own: Vector, other: Vector) -> Vector:
    """Return the distance of the means, and the two deviations."""
    with np.errstate(all="ignore"):
        return np.array([other[0] - own[0], own[1], other[1]], np.float32)


def _squares(comparison: Vector) -> Vector:
    """Return how much each channel differs, in its mean and its variance.

    That is relative to the two variances together, since a channel may be dead at one member.
    """
    with np.errstate(all="ignore"):
        distance, own, other = np.square(comparison)
        both = (own + other) / 2
        squares: Vector = np.minimum(distance / both, _DISTANCE_MAX**2) + (1 - own / both) ** 2
    return squares


def _median(values: Vector) -> Vector:
    """As `np.nanmedian` along the first axis, which is slow, and warns where all are NaN."""
    known = np.count_nonzero(~np.isnan(values), 0)
    middle = np.take_along_axis(np.sort(values, 0), np.array([(known - 1) // 2, known // 2]), 0)
    median: Vector = middle.mean(0)
    return median
