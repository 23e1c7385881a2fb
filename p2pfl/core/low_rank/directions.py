"""Finds the directions in which a node's latest update has moved each matrix most.

That takes one power iteration, started from the previous directions (Vogels, Karimireddy, Jaggi:
PowerSGD, NeurIPS 2019, arXiv:1905.13727). It reads the update while that is handed over, so the
update need not be kept. A node with privacy has no directions (`links/budget.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator

import numpy as np

from p2pfl.core.codecs import near
from p2pfl.core.low_rank import basis
from p2pfl.core.low_rank.shapes import Shapes
from p2pfl.core.parameters import CHUNK, Vector
from p2pfl.core.parameters.parts import BLOCK
from p2pfl.core.update.base import Delta

_CHOICES_KEPT = 3
"""The lowest rank of so many choices holds, since the next partner may have the slowest link."""
_UNWANTED_MAX = 8
"""After so many other choices in a row, following the updates is not worth its time."""
_RANGE_PER_UPDATE, _RANGE_LEAST = 10, 1e-6
"""Two models are a few updates apart. Ranges that only learnt from replies would lag while updates
grow, and the blocks that differ most would not flow."""
_KEPT = np.float32(1e-5)
"""The share of the previous directions, which stay where an update has a lower rank."""


class Directions:
    """The bases of one node for one division of its model.

    Attributes:
        bases: orthonormal, (rank, long) for each matrix. The list is replaced, and never changed.
        is_current: whether they are those of the latest update, and that has moved a matrix.
        ranges: of the near codec, for the projection.
    """

    def __init__(self, shapes: Shapes, rng: np.random.Generator) -> None:
        self.shapes = shapes
        self.bases: list[Vector] = []
        self.ranges = near.Ranges(np.zeros(shapes.values, np.float32))
        self.ranges.of_blocks[:] = _RANGE_LEAST
        self._rng = rng
        self._wanted = deque([shapes], _CHOICES_KEPT)
        self._unwanted = 0
        self.is_current = False

    @property
    def is_wanted(self) -> bool:
        """Whether one of the latest choices was low rank."""
        return self._unwanted <= _UNWANTED_MAX

    def on_choice(self, wanted: Shapes | None) -> None:
        """Record a choice of low rank or of none; on a thin line, those are many updates apart."""
        self._unwanted = 0 if wanted else self._unwanted + 1
        if wanted:
            self._wanted.append(wanted)

    def for_next_update(self) -> Directions:
        """Return these directions, or new ones if the rank changes; open exchanges keep theirs."""
        shapes = min(self._wanted, key=lambda one: one.rank)
        if shapes is self.shapes:
            return self
        changed = Directions(shapes, self._rng)
        changed._wanted = self._wanted
        return changed

    def follow(self, delta: Delta) -> Iterator[None]:
        """Turn the bases towards an update, (d,) float32."""
        if not self.is_wanted:
            self.is_current = False
            return
        if not self.bases:  # random directions would not show the update's size
            sides = [(self.shapes.rank, one.sides[1]) for one in self.shapes.matrices]
            self.bases = [self._rng.standard_normal(shape, np.float32) for shape in sides]
            yield from self._iterate(delta)
        sizes, has_moved = yield from self._iterate(delta)
        np.maximum(self.ranges.of_blocks, _RANGE_PER_UPDATE * sizes, out=self.ranges.of_blocks)
        # updates of zero would keep the same directions for good, and no other would ever mix
        self.is_current = has_moved

    def _iterate(self, delta: Delta) -> Generator[None, None, tuple[Vector, bool]]:
        """Take one power iteration.

        Returns:
            The update's rms in each block of its projection, and whether it has moved a matrix.
        """
        shapes, before = self.shapes, self.bases
        projection = yield from basis.projected(shapes, before, delta)
        with np.errstate(all="ignore"):
            squares = np.add.reduceat(np.square(projection), np.arange(0, shapes.values, BLOCK))
        factors = basis.factors_in(shapes, projection)
        for factor in factors:  # or the squares of small updates would underflow
            _normalise(factor)
        products = [np.zeros_like(one) for one in before]
        yield from basis.multiply(shapes, delta, factors, products)
        bases, worked = [], 0
        for product, earlier in zip(products, before, strict=True):
            if worked > CHUNK // 4:
                worked = 0
                yield
            _normalise(product)
            product += _KEPT * earlier
            bases.append(basis.orthonormalised(product, 1e-30))
            worked += product.size
        self.bases = bases
        sizes = np.sqrt(np.where(squares < np.inf, squares, 0) / BLOCK)
        return sizes, any(factor.any() for factor in factors)


def _normalise(values: Vector) -> None:
    """Scale values in place so that the largest is 1; clear them if they have no such scale."""
    largest = np.abs(values).max()
    if 1e-30 < largest < np.inf:
        values /= largest
    else:
        values[:] = 0
