"""The common model: the first weights plus all updates, summed without rounding errors.

Updates are multiples of `UNIT`, and a weight is rounded to such a multiple when the first one
reaches it. Below 4, float32 holds these sums exactly. A larger weight keeps what float32 rounds
away in a *carry*. So the bits depend on which updates were added, and not on their order.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector, chunks

UNIT = 2.0**-22
WEIGHT_MAX = 2.0**25
"""Up to twice this, a carry is exact too."""
_AT_ONCE = 1 << 13
"""So many scattered weights stay in the cache between reading and writing."""
_EXACT = 2**24 * UNIT


class Move(NamedTuple):
    """A sparse change of a model: rising places, (n,) int64, and what is added there."""

    at: NDArray[np.int64]
    values: Vector


def on_grid(values: Vector) -> Vector:
    """Round (n,) float32 to multiples of `UNIT`."""
    units: Vector = np.rint(values * np.float32(1 / UNIT))
    return units * np.float32(UNIT)


class CommonModel:
    """The sum of a run's updates.

    Args:
        weights: (d,) float32; changed in place from now on.
        carry: what `carry_of` has returned for all of them.
    """

    def __init__(self, weights: Vector, carry: Vector | None = None) -> None:
        self.weights = weights
        self._carry: Vector | None = None
        if carry is not None and carry.size:
            self._carries()[np.abs(weights) >= _EXACT] = carry

    def add(self, move: Move) -> None:
        """Add values that are multiples of `UNIT`."""
        for part in chunks(move.at.size, _AT_ONCE):
            self._add(Move(move.at[part], move.values[part]))

    def _add(self, move: Move) -> None:
        old = on_grid(self.weights[move.at])
        new = old + move.values
        large = np.flatnonzero(np.maximum(np.abs(old), np.abs(new)) >= _EXACT)
        if large.size:
            carries, at = self._carries(), move.at[large]
            exact = old[large].astype(np.float64) + carries[at] + move.values[large]
            new[large] = exact
            carries[at] = exact - new[large]
        self.weights[move.at] = new + np.float32(0)  # -0 has other bits than 0

    def carry_of(self, part: slice) -> Vector:
        """Return the carries of the large weights in a part; nothing if the model has none."""
        if self._carry is None:
            return np.empty(0, np.float32)
        return self._carry[part][np.abs(self.weights[part]) >= _EXACT]

    def _carries(self) -> Vector:
        if self._carry is None:  # pages of zeros take no memory until they are written
            self._carry = np.zeros(self.weights.size, np.float32)
        return self._carry


def fits(weights: Vector, carry: Vector) -> bool:
    """Whether a carry may be that of these weights."""
    return not carry.size or carry.size == np.count_nonzero(np.abs(weights) >= _EXACT)
