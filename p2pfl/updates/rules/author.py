"""What a member sends: the largest part of its own movement, times its weight (`gain.py`).

The member trains weights z of its own, and adds the others' updates to them too. So `z - common` is
the movement that it has not sent yet, and what one update leaves out waits for a later one. That is
error feedback without a buffer (Strom, Interspeech 2015).

Until its next update, a member counts its own in full, and not by its weight. That stands in for
the others' updates, which are on their way.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

import numpy as np

from p2pfl.core.parameters import CHUNK, Vector, chunks
from p2pfl.errors import LearnerError, TaskError
from p2pfl.updates.rules.common import UNIT, WEIGHT_MAX, Move, on_grid
from p2pfl.updates.rules.update import VALUES_MAX, Content, Integers, encode, values_of

_SAMPLE = 1 << 14
"""So many values give the threshold, which saves sorting the model."""
_STEP = 1.3
"""Of the threshold; most values that are sent lie a little above it."""
_FINEST = 1 / 16
"""Of the median movement; the threshold of a model that fits into an update many times."""
_MULTIPLE_MAX = 1 << 15


class Pieces:
    """The trained weights z, which may lie in several flat arrays of float32."""

    def __init__(self, arrays: Sequence[Vector]) -> None:
        self._arrays = arrays
        self._starts = [0, *accumulate(array.size for array in arrays)]
        self.size = self._starts[-1]

    def add(self, move: Move) -> None:
        """Change them in place; places beyond their end are left out."""
        cuts = pairwise(np.searchsorted(move.at, self._starts).tolist())
        for array, start, (first, last) in zip(self._arrays, self._starts, cuts, strict=False):
            if first < last:
                np.add.at(array, move.at[first:last] - start, move.values[first:last])

    def add_dense(self, values: Vector) -> None:
        """Add the beginning of (d,) float32."""
        for array, start in zip(self._arrays, self._starts, strict=False):
            array += values[start : start + array.size]

    def beside(self, common: Vector) -> Iterator[tuple[int, Vector, Vector]]:
        """Yield chunks: where each begins, its values, and those of the common model."""
        arrays = self._arrays if self.size > CHUNK else [np.concatenate(self._arrays)]
        for array, start in zip(arrays, self._starts, strict=False):
            for at in chunks(array.size):
                yield start + at.start, array[at], common[start + at.start : start + at.stop]


class Author:
    """Turns one member's movement into updates."""

    def __init__(self, rng: np.random.Generator) -> None:
        self._rng = rng
        self._in_full: Move | None = None  # cuts the last update in z down to its weighted size

    def forget(self) -> None:
        """Take note that z was set to the common model."""
        self._in_full = None

    def take(self, z: Pieces, common: Vector, count: int, weight: float) -> tuple[Content, Move]:
        """Return an update of about `count` values, and what it adds to the common model.

        The common model must have the previous update, and z all others that it has.

        Raises:
            LearnerError: z is not finite.
            TaskError: it is too large for exact sums.
        """
        if self._in_full is not None:
            z.add(self._in_full)
            self._in_full = None
        parts = list(z.beside(common))
        with np.errstate(invalid="ignore", over="ignore"):
            threshold = self._threshold(parts, z.size, count)
            at, moved, weights = _above(parts, threshold, min(2 * count, VALUES_MAX))
        largest = check_range(moved, weights)
        step = max(_STEP * threshold, largest / _MULTIPLE_MAX)
        weighted = max(round(weight * step / UNIT), 1) * UNIT
        multiples = np.rint(moved * (weight / weighted)).astype(np.int64)
        if not (is_sent := multiples != 0).all():
            at, multiples = at[is_sent], multiples[is_sent]
        values = values_of(multiples, weighted)
        # z has moved by values / weight, and common moves by values; the next take levels them
        self._in_full = Move(at, values * np.float32(1 - 1 / weight))
        return encode(at, multiples, weighted), Move(at, values)

    def _threshold(self, parts: list[tuple[int, Vector, Vector]], size: int, count: int) -> float:
        # a random stride does not keep to one column of a matrix
        least = -(-size // _SAMPLE)
        stride = int(self._rng.integers(least, least + least // 2 + 1))
        offset = int(self._rng.integers(stride))
        samples = [
            own[(first := (offset - start) % stride) :: stride] - common[first::stride]
            for start, own, common in parts
        ]
        sample = np.abs(np.concatenate(samples))
        sample = sample[sample > UNIT]
        if not sample.size:
            return UNIT
        share = count / stride / sample.size
        rank = int(sample.size * (1 - min(share, 0.5)))
        # with room for over half of the values, they get more bits instead
        return float(np.partition(sample, rank)[rank]) * min(max(0.5 / share, _FINEST), 1)


def _above(
    parts: list[tuple[int, Vector, Vector]], threshold: float, most: int
) -> tuple[Integers, Vector, Vector]:
    """Find the movement from a threshold on, and any NaN, in one pass; and the weights there."""
    work = np.empty(max(own.size for _, own, _ in parts), np.float32)
    places, moves, weights = [], [], []
    for start, own, common in parts:
        size = np.subtract(own, common, out=work[: own.size])
        is_small = np.abs(size, out=size) < np.float32(threshold)
        found = np.flatnonzero(np.logical_not(is_small, out=is_small))
        places.append(found + start)
        weights.append(own[found])
        moves.append(weights[-1] - common[found])
    at, moved = np.concatenate(places), np.concatenate(moves)
    if at.size > most:
        kept = np.sort(np.argpartition(np.abs(moved), -most)[-most:])
        at, moved = at[kept], moved[kept]
    return at, moved, np.concatenate(weights)


def statistics_of(own: Vector, common: Vector, share: float) -> Vector:
    """Return what moves the common running statistics by a share towards a member's own.

    They are measurements, so a member keeps its own, and they get no gain.

    Raises:
        LearnerError, TaskError: as `Author.take`.
    """
    with np.errstate(invalid="ignore", over="ignore"):
        moved = own - common
    check_range(moved, own)
    return on_grid(np.float32(share) * moved)


def check_range(moved: Vector, weights: Vector) -> float:
    """Return the largest movement; raise as `Author.take` unless all is finite and in range."""
    largest = float(np.abs(moved).max(initial=0))
    if not math.isfinite(largest):
        raise LearnerError("the weights are not finite")
    if (weight := float(np.abs(weights).max(initial=0))) > WEIGHT_MAX:
        raise TaskError(
            f"a weight of this member has reached {weight:.3g}, but a run by epochs adds weights "
            f"only up to {WEIGHT_MAX:.3g}; lower the learning rate, or scale the data"
        )
    return largest
