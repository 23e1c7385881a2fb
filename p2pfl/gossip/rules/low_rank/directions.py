"""Finds the directions in which a node's latest update has moved each matrix most.

That takes one power iteration, started from the previous directions (Vogels, Karimireddy, Jaggi:
PowerSGD, NeurIPS 2019, arXiv:1905.13727). The update's projection on the bases of one side gives
those of the other side, so an iteration finds both. It reads the update while that is handed over,
so the update need not be kept. A node with privacy has no directions (`links/budget.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator

import numpy as np

from p2pfl.core.codecs import near
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.parameters.parts import BLOCK, block_products
from p2pfl.core.update.base import Delta
from p2pfl.gossip.rules.low_rank import basis
from p2pfl.gossip.rules.low_rank.shapes import Shapes

_CHOICES_KEPT = 3
"""The lowest rank of so many choices holds, since the next partner may have the slowest link."""
_UNWANTED_MAX = 8
"""After so many other choices in a row, following the updates is not worth its time."""
_RANGE_PER_UPDATE, _RANGE_LEAST = 10, 1e-6
"""Two models are a few updates apart. Ranges that only learnt from replies would lag while updates
grow, and the blocks that differ most would not flow."""
_KEPT = 1e-5
"""The share of the previous directions, which stay where an update has a lower rank."""


class Side:
    """A node's bases along the longer side of each matrix, or along the shorter one.

    Attributes:
        bases: orthonormal, one for each matrix. The list is replaced, and never changed.
        ranges: of the near codec, for the projection on these bases.
    """

    def __init__(self, shapes: Shapes, arrays: Arrays = HOST) -> None:
        self.shapes, self.arrays = shapes, arrays
        self.bases: list[Array] = []
        self.ranges = near.Ranges(np.zeros(shapes.values, np.float32))
        self.ranges.of_blocks[:] = _RANGE_LEAST

    def draw(self, rng: np.random.Generator) -> None:
        """Take random directions, which are not orthonormal yet."""
        sizes = [(self.shapes.rank, one.sides[1]) for one in self.shapes.matrices]
        self.bases = [self.arrays.put(rng.standard_normal(size, np.float32)) for size in sizes]

    def widen_ranges(self, projection: Array) -> None:
        """Make room for the distance that an update with this projection brings."""
        with np.errstate(all="ignore"):
            squares = self.arrays.get(block_products(projection, projection, self.arrays))
        sizes = np.sqrt(np.where(squares < np.inf, squares, 0) / BLOCK)
        np.maximum(self.ranges.of_blocks, _RANGE_PER_UPDATE * sizes, out=self.ranges.of_blocks)

    def turn_to(self, factors: list[Array]) -> Generator[None, None, Array]:
        """Take the directions of these factors; return how many are not zero, as an array."""
        arrays, xp, sizes = self.arrays, self.arrays.xp, self.shapes.basis_sizes
        bases, worked, moved = dict[int, Array](), 0, 0
        for numbers in basis.stacks(sizes, arrays):
            if worked > arrays.batch // 4:
                worked = 0
                yield
            stack = basis.stacked(factors, numbers, arrays)
            largest = xp.amax(xp.abs(stack), axis=(1, 2), keepdims=True)
            has_scale = (largest > 1e-30) & (largest < np.inf)
            stack = xp.where(has_scale, stack, 0) / xp.where(has_scale, largest, 1)
            stack += _KEPT * basis.stacked(self.bases, numbers, arrays)
            bases.update(zip(numbers, basis.orthonormalised(stack, 1e-30, arrays), strict=True))
            moved += has_scale.sum()
            worked += len(numbers) * sizes[numbers[0]]
        self.bases = [bases[number] for number in range(len(sizes))]
        return moved


class Directions:
    """The bases of one node at one rank, along both sides of each matrix.

    Attributes:
        is_current: whether they are those of the latest update, and that has moved a matrix.
    """

    def __init__(self, shapes: Shapes, rng: np.random.Generator, arrays: Arrays = HOST) -> None:
        self.shapes = shapes
        self._next, self._other = Side(shapes, arrays), Side(shapes.turned, arrays)
        self._rng = rng
        self._wanted = deque([shapes], _CHOICES_KEPT)
        self._unwanted = 0
        self.is_current = False

    @property
    def is_wanted(self) -> bool:
        """Whether one of the latest choices was low rank."""
        return self._unwanted <= _UNWANTED_MAX

    def take_turn(self) -> Side:
        """Return the side for an exchange that begins; the next one gets the other side."""
        self._next, self._other = self._other, self._next
        return self._other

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
        changed = Directions(shapes, self._rng, self._next.arrays)
        changed._wanted = self._wanted
        if self._next.shapes.is_turned:  # or a rank that keeps changing would starve that side
            changed.take_turn()
        return changed

    def follow(self, delta: Delta) -> Iterator[None]:
        """Turn the bases of both sides towards an update, (d,) float32."""
        if not self.is_wanted:
            self.is_current = False
            return
        first, second = self._next, self._other
        if not first.bases:
            first.draw(self._rng)
            second.draw(self._rng)
            # random directions would not show the update's size, so the ranges wait
            yield from _iterate(delta, second, first, widens=False)
        yield from _iterate(delta, first, second)
        # updates of zero would keep the same directions for good, and no other would ever mix
        self.is_current = bool((yield from _iterate(delta, second, first)))


def _iterate(
    delta: Delta, side: Side, other: Side, *, widens: bool = True
) -> Generator[None, None, Array]:
    """Find the `other` side's bases from those of `side`; return how many matrices have moved."""
    projection = yield from basis.projected(side.shapes, side.bases, delta, side.arrays)
    if widens:
        side.widen_ranges(projection)
    return (yield from other.turn_to(basis.factors_in(side.shapes, projection)))
