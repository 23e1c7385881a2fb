"""The common model: the first weights plus all updates, summed without rounding errors.

Updates are multiples of `UNIT`, and a weight is rounded to such a multiple when the first one
reaches it. Below 4, float32 holds these sums exactly. A larger weight keeps what float32 rounds
away in a *carry*. So the bits depend on which updates were added, and not on their order.

So products may also wait. A member with a mirror on its accelerator reads no weight here, and lets
the node add them in the background, with one pass for all that have piled up.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.matmul import matmul
from p2pfl.epochs.rules.model.products import (
    MATRICES_MAX,
    RANK_MAX,
    REACH_MAX,
    MatrixPlace,
    Product,
    merged,
)
from p2pfl.epochs.rules.model.products import UNIT as UNIT

WEIGHT_MAX = 2.0**25
"""Up to twice this, a carry is exact too."""
_AT_ONCE = 1 << 13
"""So many scattered weights stay in the cache between reading and writing."""
_EXACT = 2**24 * UNIT
_SLAB = 1 << 20
"""Products that wait are added to so many values at a time, which takes a few milliseconds."""


class Move(NamedTuple):
    """A change of a model: rising places, (n,) int64, what is added there, and products."""

    at: NDArray[np.int64]
    values: Vector
    products: tuple[Product, ...] = ()

    @property
    def size(self) -> int:
        """The number of weights that it reaches."""
        return self.at.size + sum(one.matrix.rows * one.matrix.columns for one in self.products)

    @property
    def nbytes(self) -> int:
        """The memory that it takes."""
        factors = sum(one.left.nbytes + one.right.nbytes for one in self.products)
        return self.at.nbytes + self.values.nbytes + factors

    @property
    def squared_norm(self) -> float:
        """The sum of the squares of what it adds; no product is multiplied out for that."""
        total = float(np.square(self.values).sum())
        for one in self.products:
            left, right = one.left * one.steps[:, None], one.right.astype(np.float32)
            total += float((matmul(left, left.T) * matmul(right, right.T)).sum())
        return total

    def scaled(self, times: float) -> Move:
        """Return a multiple of it, which is no longer exact."""
        factor = np.float32(times)
        products = tuple(one._replace(steps=one.steps * factor) for one in self.products)
        return Move(self.at, self.values * factor, products)

    def split(self, share: float) -> tuple[Move, Move]:
        """Return the rest and about this share; both are exact, as an accelerator's mirror is."""
        factor = np.float32(share)
        values = on_grid(factor * self.values)
        parts = tuple(one._replace(steps=on_grid(factor * one.steps)) for one in self.products)
        pairs = zip(self.products, parts, strict=True)
        rests = tuple(one._replace(steps=one.steps - part.steps) for one, part in pairs)
        return Move(self.at, self.values - values, rests), Move(self.at, values, parts)


NO_MOVE = Move(np.empty(0, np.int64), np.empty(0, np.float32))


def on_grid(values: Vector) -> Vector:
    """Round (n,) float32 to multiples of `UNIT`."""
    units: Vector = np.rint(values * np.float32(1 / UNIT))
    return units * np.float32(UNIT)


class _Backlog(NamedTuple):
    """The products that one slab has yet to get, and the sums of their ranks and reaches."""

    products: tuple[Product, ...] = ()
    rank: int = 0
    reach: float = 0.0

    def plus(self, product: Product, reach: float) -> _Backlog:
        rank = self.rank + product.steps.size
        return _Backlog((*self.products, product), rank, self.reach + reach)


class CommonModel:
    """The sum of a run's updates.

    Args:
        weights: (d,) float32; changed in place from now on.
        carry: what `carry_of` has returned for all of them.
    """

    def __init__(self, weights: Vector, carry: Vector | None = None) -> None:
        self.weights = weights
        self._carry: Vector | None = None
        # No weight has moved further than this. It saves looking for large ones in every pass.
        self._travelled = 0.0
        self._small_until: dict[MatrixPlace, float] = {}
        self._backlogs: dict[MatrixPlace, _Backlog] = {}
        if carry is not None and carry.size:
            self._carries()[np.abs(weights) >= _EXACT] = carry

    def add(self, move: Move, *, may_wait: bool = False) -> None:
        """Add values that are multiples of `UNIT`.

        Args:
            may_wait: its products are left to `catch_up`. Their matrices must be the layout's.
        """
        for part in chunks(move.at.size, _AT_ONCE):
            self._add(Move(move.at[part], move.values[part]))
        self._travelled += float(np.abs(move.values).max(initial=0))
        reaches = {product.matrix: product.reach for product in move.products}
        if may_wait:
            self._put_off(move.products, reaches)
            return
        self.settle()
        self._travelled += max(reaches.values(), default=0)
        for product in move.products:
            self._add_product(product, reaches[product.matrix])

    def _put_off(self, products: tuple[Product, ...], reaches: dict[MatrixPlace, float]) -> None:
        slabs = [(slab, reaches[one.matrix]) for one in products for slab in one.slabs(_SLAB)]
        for slab, reach in slabs:
            # one product of them all must stay exact, and a node that cannot keep up must slow down
            backlog = self._backlogs.get(slab.matrix, _Backlog()).plus(slab, reach)
            if slab.matrix in self._backlogs and (
                backlog.reach > REACH_MAX or backlog.rank > RANK_MAX
            ):
                self._add_backlog(slab.matrix)
        self._travelled += max(reaches.values(), default=0)
        for slab, reach in slabs:
            backlog = self._backlogs.get(slab.matrix, _Backlog())
            self._backlogs[slab.matrix] = backlog.plus(slab, reach)

    @property
    def is_behind(self) -> bool:
        """Whether the weights lack a `backlog`."""
        return bool(self._backlogs)

    @property
    def backlog(self) -> Move:
        """The products that wait."""
        products = (product for one in self._backlogs.values() for product in one.products)
        return NO_MOVE._replace(products=tuple(products))

    def catch_up(self) -> None:
        """Add the products of the slab that has waited longest; it needs `is_behind`."""
        self._add_backlog(next(iter(self._backlogs)))

    def settle(self) -> None:
        """Add the whole backlog."""
        while self.is_behind:
            self.catch_up()

    def _add_backlog(self, slab: MatrixPlace) -> None:
        backlog = self._backlogs.pop(slab)
        (product,) = merged(backlog.products)
        self._add_product(product, backlog.reach)

    def _add_product(self, product: Product, reach: float) -> None:
        if self._travelled < self._small_until.get(product.matrix, 0):
            product.add_to(self.weights[product.matrix.span])
        else:
            self._add_with_care(product, reach)

    def _add_with_care(self, product: Product, reach: float) -> None:
        """Add to a matrix that may be off the grid, or have large weights."""
        matrix, peak = product.matrix, 0.0
        small = _EXACT - reach  # a smaller weight cannot come to need a carry
        for at, values in product.bands():
            band = self.weights[matrix.span][at]
            if matrix not in self._small_until:
                band[:] = on_grid(band) + np.float32(0)
            sizes = np.abs(band)
            if (largest := float(sizes.max())) >= small:
                large = np.flatnonzero(sizes >= small)
                self._add(Move(large + (matrix.start + at.start), values[large]))
                values[large] = 0
            band += values
            peak = max(peak, largest)
        if len(self._small_until) > MATRICES_MAX:  # a host takes any shapes
            self._small_until.clear()
        self._small_until[matrix] = self._travelled + small - peak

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
