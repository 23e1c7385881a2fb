"""Finds how the batches of this member's BatchNorm layers differ from those of all members.

Statistics move with the weights, often by more than they differ between members. So a member
states the span of the run in which it has measured them, and each peer compares them with its own
of that span. Only the differences are kept, since those last.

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


class NormCorrection:
    """One member's comparison with the others, for layers with so many channels each."""

    def __init__(self, channels: Sequence[int]) -> None:
        self._size = sum(channels)
        self._layer_ends = np.cumsum(channels)[:-1]
        self._own = deque[tuple[int, int, Vector]](maxlen=_SPANS_KEPT)
        # by peer: the distance of its means in own deviations, and the log ratio of the deviations
        self._differences: dict[str, Vector] = {}

    def record_own(self, begin: int, end: int, statistics: Vector) -> BatchStatistics:
        """Keep this member's statistics of a span of the progress, and return them for sending."""
        self._own.append((begin, end, statistics))
        with np.errstate(all="ignore"):
            logs = np.log(statistics[1]).astype("<f2")
            ratios = (statistics[0] / np.exp(logs, dtype=np.float32)).astype("<f2")
        return BatchStatistics(begin, end, ratios.tobytes() + logs.tobytes())

    def compare(self, peer: str, theirs: BatchStatistics) -> None:
        """Take a peer's statistics, unless this member has none of that span and those layers."""
        spans = (
            (min(end, theirs.end) - max(begin, theirs.begin), x) for begin, end, x in self._own
        )
        overlaps = [(float(length), own) for length, own in spans if length > 0]
        if not overlaps or len(theirs.values) != 4 * self._size:
            return
        lengths, owns = zip(*overlaps, strict=True)
        known = self._differences.get(peer, np.zeros((2, self._size), np.float32))
        with np.errstate(all="ignore"):
            ratios, logs = np.frombuffer(theirs.values, "<f2").astype(np.float32).reshape(2, -1)
            means, deviations = np.average(owns, 0, lengths)
            found = np.array(
                [(ratios * np.exp(logs) - means) / deviations, logs - np.log(deviations)],
                np.float32,
            )
            found = np.where(np.isfinite(found).all(0), found, known)
        self._differences[peer] = known + _SMOOTHING * (found - known)

    def correction(self, shares: Mapping[str, float]) -> Vector:
        """Return what leads to the pooled statistics of the members with these shares."""
        same = np.zeros((2, self._size))
        distances, logs = np.stack([self._differences.get(key, same) for key in shares], 1)
        weights = list(shares.values())
        mean = np.average(distances, 0, weights)
        deviation = np.sqrt(np.average(np.exp(2 * logs) + (distances - mean) ** 2, 0, weights))
        return np.array([-mean / deviation, 1 / deviation], np.float32)

    def spread(self, correction: Vector) -> float:
        """Return the share of the variance that is due to the correction, in the worst layer."""
        between = correction[0] ** 2 + (correction[1] - 1) ** 2
        return max(float(one.mean()) for one in np.split(between / (1 + between), self._layer_ends))
