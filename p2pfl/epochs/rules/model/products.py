"""A change of one matrix as the product of two thin factors of small integers.

Each *direction* is a row of both factors, and a step that is a multiple of `UNIT`. While a product
reaches no further than `REACH_MAX`, float32 holds each of its partial sums exactly. So every
machine computes the same bits, in whatever order its BLAS adds.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import CHUNK, Layout, Vector, chunks
from p2pfl.core.parameters.matmul import matmul

UNIT = 2.0**-22
REACH_MAX = 2.0
SIDE_MIN = 32
"""A direction of a thinner matrix costs too large a part of the matrix itself."""
_VALUES_MIN = 1 << 14
"""In all matrices together. With fewer, as in `thin-line`, factors gain nothing for their time."""
RANK_MAX = 128
MATRICES_MAX = 1 << 13
STEPS = np.array([((8 + n % 8) << n // 8 >> 3) * UNIT for n in range(192)], np.float32)
"""The steps that there are. They have four significant bits, so that a GPU's TF32 loses none."""

type Factor = NDArray[np.int8]
Floats = NDArray[np.float32]


class MatrixPlace(NamedTuple):
    """Where one lies in the flat model."""

    start: int
    rows: int
    columns: int

    @property
    def span(self) -> slice:
        """Its places."""
        return slice(self.start, self.start + self.rows * self.columns)

    @property
    def sides(self) -> int:
        """The values of one direction."""
        return self.rows + self.columns

    def bands(self, size: int = CHUNK) -> Iterator[tuple[slice, slice]]:
        """Yield rows of about so many values at a time, and their places within the matrix."""
        for rows in chunks(self.rows, max(size // self.columns // 16, 1) * 16):
            yield rows, slice(rows.start * self.columns, rows.stop * self.columns)


class Product(NamedTuple):
    """Adds `left.T @ diag(steps) @ right` to a matrix.

    Attributes:
        left, steps, right: (rank, rows), (rank,) and (rank, columns).
    """

    matrix: MatrixPlace
    left: Factor
    steps: Vector
    right: Factor

    @property
    def reach(self) -> float:
        """A bound on all its values and partial sums; exact, so that all nodes judge it alike."""
        largest = np.abs(self.right, dtype=np.int16).max(1) * self.steps.astype(np.float64)
        return float(np.einsum("k,ki->i", largest, np.abs(self.left, dtype=np.float64)).max())

    def bands(self) -> Iterator[tuple[slice, Vector]]:
        """Yield places within the matrix, and what is added there."""
        left, right = self.left * self.steps[:, None], self.right.astype(np.float32)
        if len(left) == 1:  # numpy has no fast path for an outer product
            left, right = np.concatenate([left, 0 * left]), np.concatenate([right, right])
        for rows, at in self.matrix.bands():
            yield at, matmul(left.T[rows], right).reshape(-1)

    def slabs(self, size: int) -> Iterator[Product]:
        """Yield products for whole rows of about so many values, which together add the same."""
        start, _, columns = self.matrix
        for rows, at in self.matrix.bands(size):
            place = MatrixPlace(start + at.start, rows.stop - rows.start, columns)
            yield self._replace(matrix=place, left=self.left[:, rows])

    def add_to(self, values: Vector) -> None:
        """Change the flat values of its matrix."""
        for at, added in self.bands():
            np.add(values[at], added, out=values[at])

    def folded(self) -> Vector:
        """Return sums of its values with fixed random signs, which keep lengths and angles."""
        left = _folded(self.left)
        left *= self.steps[:, None]
        return matmul(left.T, _folded(self.right)).reshape(-1)


def _folded(factor: Factor) -> Floats:
    signs = _signs(factor.shape[1] // SIDE_MIN)
    whole = factor[:, : signs.size].astype(np.float32).reshape(-1, *signs.shape)
    sums: Floats = np.einsum("kij,ij->kj", whole, signs)
    return sums


@cache
def _signs(count: int) -> Floats:
    return np.random.default_rng(count).choice(np.array([-1, 1], np.float32), (count, SIDE_MIN))


def matrices_of(layout: Layout) -> tuple[MatrixPlace, ...]:
    """Return the trained arrays that can have factors, each folded to be as square as it can."""
    found, start = [], 0
    for entry in layout.entries:
        shape = entry.shape
        folds = [(math.prod(shape[:axis]), math.prod(shape[axis:])) for axis in range(len(shape))]
        sides = max(folds, key=min, default=(1, 1))
        if min(sides) >= SIDE_MIN and start < layout.trained_size:
            found.append(MatrixPlace(start, *sides))
        start += entry.size
    is_small = sum(one.rows * one.columns for one in found) < _VALUES_MIN
    return () if is_small else tuple(found[:MATRICES_MAX])


def merged(products: Iterable[Product]) -> Iterator[Product]:
    """Yield one product for each matrix, so that several updates cost one pass over it."""
    groups: dict[MatrixPlace, list[Product]] = {}
    for one in products:
        groups.setdefault(one.matrix, []).append(one)
    for matrix, group in groups.items():
        _, left, steps, right = zip(*group, strict=True)
        yield Product(matrix, np.concatenate(left), np.concatenate(steps), np.concatenate(right))
