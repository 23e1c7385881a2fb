"""A vector in half the memory, for estimates that are noisy anyway.

Values are stored as bfloat16, the upper half of a float32: the same range, and 8 significant bits.
Rounding is stochastic, since a decay of less than 0.4 % would otherwise never take effect.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from p2pfl.core.parameters.parameters import Vector, chunks, read_only
from p2pfl.support.pages import page_out


class Halves:
    """`size` zeros at first. Indexing reads and writes float32, and never gives a view.

    Attributes:
        bits: (size,) uint16.
    """

    dtype = np.dtype(np.float32)

    def __init__(self, size: int) -> None:
        self.size = size
        self.shape = (size,)
        self.bits: Any = np.zeros(size, np.uint16)
        self._rng = np.random.default_rng(0)

    @classmethod
    def of(cls, values: Estimate) -> Halves:
        """Round a vector, (d,)."""
        halves = cls(values.size)
        for at in chunks(values.size):
            halves[at] = values[at]
            page_out(values)
        return halves

    def copy(self) -> Halves:
        """Return an equal vector."""
        return Halves.of(self)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, at: Any) -> Vector:
        wide = self.bits[at].astype(np.uint32)
        wide <<= 16
        values: Vector = wide.view(np.float32)
        return values

    def __setitem__(self, at: Any, values: Vector) -> None:
        # one draw for all: each value is still right on average, and a draw each would be slow
        wide = values.view(np.uint32) + np.uint32(self._rng.integers(1 << 16))
        wide >>= 16
        self.bits[at] = wide

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Vector:
        return self[:]


type Estimate = Vector | Halves
"""(d,) values in either width. Change them by assignment, as in `values[at] += change`."""


def zeros(size: int, *, is_halved: bool) -> Estimate:
    """Return zeros, which touch no page yet."""
    return Halves(size) if is_halved else np.zeros(size, np.float32)


def lent(values: Estimate) -> Estimate:
    """Return the values for a learner, which must not change them."""
    return read_only(values) if isinstance(values, np.ndarray) else values
