"""Parts of a model, so that an exchange can be smaller than the model (PROTOCOL section 4).

A model is cut into at most `UNITS_MAX` equal units of whole blocks, and a part is a bitmap of them;
the empty bitmap is the whole model. Every invariant of an exchange holds per coordinate, and so for
any part.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters.arrays import Array, Arrays
from p2pfl.core.parameters.parameters import Vector

BLOCK, UNITS_MAX = 256, 4096
PART_VALUES = 1 << 22
"""The most that one request carries, except in robust mode: 16 MiB of float32."""


def unit_of(size: int) -> int:
    """Values per unit in a model of `size` values; its last unit may be shorter."""
    return BLOCK * -(-size // (BLOCK * UNITS_MAX))


def units_in(size: int) -> int:
    """The number of units."""
    return -(-size // unit_of(size))


def bitmap_of(size: int, units: NDArray[np.intp]) -> bytes:
    """The part that has these units."""
    bits = np.zeros(units_in(size), bool)
    bits[units] = True
    return b"" if bits.all() else np.packbits(bits).tobytes()


def span(size: int, first: int, values: float) -> tuple[bytes, int]:
    """The part of about so many values from unit `first` on, and the unit that follows it."""
    count = min(max(int(values // unit_of(size)), 1), units_in(size) - first)
    return bitmap_of(size, np.arange(first, first + count)), (first + count) % units_in(size)


def size_of(size: int, bitmap: bytes) -> int:
    """The number of values in a part; 0 if the bitmap is not one of this model."""
    if not bitmap:
        return size
    bits, units = np.unpackbits(np.frombuffer(bitmap, np.uint8)), units_in(size)
    if len(bitmap) != -(-units // 8) or bits[units:].any():
        return 0
    return int(bits.sum()) * unit_of(size) - int(bits[units - 1]) * (-size % unit_of(size))


def units_of(size: int, bitmap: bytes) -> NDArray[np.intp]:
    """The units that a valid part has."""
    if not bitmap:
        return np.arange(units_in(size))
    return np.flatnonzero(np.unpackbits(np.frombuffer(bitmap, np.uint8)))


def covers_most(bitmap: bytes, other: bytes) -> bool:
    """Whether a part has more than half of the units of another."""
    if not bitmap:
        return True
    theirs = int.from_bytes(other or b"\xff" * len(bitmap))
    return 2 * (int.from_bytes(bitmap) & theirs).bit_count() > theirs.bit_count()


def block_products(values: Array, others: Array, arrays: Arrays) -> Array:
    """Return the dot product of two (n,) arrays within each block."""
    xp, whole = arrays.xp, len(values) // BLOCK
    rest = whole * BLOCK
    products = arrays.empty(-(-len(values) // BLOCK))
    tables = values[:rest].reshape(whole, BLOCK), others[:rest].reshape(whole, BLOCK)
    products[:whole] = xp.einsum("ij,ij->i", *tables)
    products[whole:] = xp.vdot(values[rest:], others[rest:])
    return products


class Part:
    """The values of a valid part of x, (d,), read and written by slices of whole blocks.

    Attributes:
        view: all its values, if they are adjacent in x.
    """

    def __init__(self, x: Array, bitmap: bytes) -> None:
        self._x, self.size = x, size_of(len(x), bitmap)
        self._units = units_of(len(x), bitmap)
        first, last = int(self._units[0]), int(self._units[-1])
        are_adjacent = last - first < len(self._units)
        self.view = x[first * unit_of(len(x)) :][: self.size] if are_adjacent else None

    def blocks(self, at: slice) -> NDArray[np.intp]:
        """Which blocks of x a slice of the part consists of."""
        per_unit = unit_of(len(self._x)) // BLOCK
        unit, inside = np.divmod(np.arange(at.start // BLOCK, -(-at.stop // BLOCK)), per_unit)
        blocks: NDArray[np.intp] = self._units[unit] * per_unit + inside
        return blocks

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, at: slice) -> Array:
        return self._x[self._index(at)] if self.view is None else self.view[at]

    def __setitem__(self, at: slice, values: Array) -> None:
        if self.view is None:
            self._x[self._index(at)] = values
        else:
            self.view[at] = values

    def _index(self, at: slice) -> NDArray[np.intp]:
        return (self.blocks(at)[:, None] * BLOCK + np.arange(BLOCK)).ravel()[: at.stop - at.start]


type Values = Vector | Part
type Step = Callable[[slice], bool]
"""Processes one chunk; returns False to stop the flow from that chunk on."""
type FlowWatcher = Callable[[slice, Array, int], None]
"""Gets `at`, `flow` and `sign` after x has taken `sign * flow`. It must not change the flow."""


def values_of(x: Array, bitmap: bytes) -> Array | Part:
    """The values of a valid part of x; a plain view where possible, which is faster to slice."""
    if not bitmap:
        return x
    part = Part(x, bitmap)
    return part if part.view is None else part.view
