"""The weights z that a member trains, and the few passes over them that sharing needs.

`z - common` is their *movement*. Each pass returns only a small part of it, so that an accelerator
can do the same without giving z to the host.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Protocol

import numpy as np

from p2pfl.core.parameters import CHUNK, Vector, chunks
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.epochs.rules.local.factors import Sketch
from p2pfl.epochs.rules.model.common import NO_MOVE, Move
from p2pfl.epochs.rules.model.products import Factor, MatrixPlace, Product, merged


class TrainedWeights(Protocol):
    """z, wherever it lies. Spans are rising slices of the flat model, and there is at least one."""

    size: int
    arrays: Arrays

    def add(self, *moves: Move, own: Move = NO_MOVE, times: float = 0.0) -> None:
        """Add the others' updates, and a multiple of its own; the common model has each once."""
        ...

    def add_dense(self, values: Vector) -> None:
        """Add the beginning of (d,) float32."""
        ...

    def norms(self, common: Vector) -> tuple[float, float]:
        """Return the norm of the movement, and that of the common model's trained values."""
        ...

    def sample(self, common: Vector, spans: Sequence[slice], stride: int, offset: int) -> Vector:
        """Return the movement at the places that are `offset` modulo `stride`."""
        ...

    def above(self, common: Vector, spans: Sequence[slice], threshold: float) -> Move:
        """Return the movement from a threshold on, and any NaN."""
        ...

    def sketch(self, common: Vector, probes: Mapping[MatrixPlace, Factor]) -> Sketch:
        """Return that of the movements of a stack of matrices."""
        ...


class Pieces:
    """The `TrainedWeights` of flat arrays of float32, which are changed in place."""

    def __init__(
        self,
        pieces: Sequence[Array],
        add_product: Callable[[Product, Vector], None] = Product.add_to,
        arrays: Arrays = HOST,
    ) -> None:
        self.arrays = arrays
        self._add_product = add_product
        self._pieces = pieces
        self._starts = [0, *accumulate(map(len, pieces))]
        self.size = self._starts[-1]

    def add(self, *moves: Move, own: Move = NO_MOVE, times: float = 0.0) -> None:
        """See `TrainedWeights`; places beyond their end are left out."""
        moves = (*moves, own.scaled(times)) if times else moves
        for move in moves:
            cuts = pairwise(np.searchsorted(move.at, self._starts).tolist())
            for array, start, (first, last) in zip(self._pieces, self._starts, cuts, strict=False):
                if first < last:
                    np.add.at(array, move.at[first:last] - start, move.values[first:last])
        for product in merged(one for move in moves for one in move.products):
            self._add_product(product, self._values_of(product.matrix))

    def add_dense(self, values: Vector) -> None:
        """See `TrainedWeights`."""
        for array, start in zip(self._pieces, self._starts, strict=False):
            array += values[start : start + array.size]

    def take_movement(self, common: Vector, pending: Move) -> Vector:
        """Set z to `common` plus `pending`, and return what `add_dense` needs to undo that."""
        movement = np.empty(self.size, np.float32)
        for array, (start, end) in zip(self._pieces, pairwise(self._starts), strict=True):
            np.subtract(array, common[start:end], out=movement[start:end])
            array[:] = common[start:end]
        self.add(pending)
        Pieces([movement], self._add_product).add(pending.scaled(-1))
        return movement

    def norms(self, common: Vector) -> tuple[float, float]:
        """See `TrainedWeights`."""
        arrays, placed = self.arrays, self._placed(common)
        work = arrays.empty(min(self.size, arrays.batch))
        movement = weights = 0.0
        for span, array in self._within([slice(0, self.size)]):
            for at in chunks(len(array), arrays.batch):
                theirs = placed[span][at]
                moved = arrays.xp.subtract(array[at], theirs, out=work[: len(theirs)])
                movement += arrays.squared(moved)
                weights += arrays.squared(theirs)
        return float(movement) ** 0.5, float(weights) ** 0.5

    def sample(self, common: Vector, spans: Sequence[slice], stride: int, offset: int) -> Vector:
        """See `TrainedWeights`."""
        samples = []
        for at, own in self._within(spans):
            first = (offset - at.start) % stride
            samples.append(own[first::stride] - common[at][first::stride])
        return np.concatenate(samples)

    def above(self, common: Vector, spans: Sequence[slice], threshold: float) -> Move:
        """See `TrainedWeights`."""
        work = np.empty(min(self.size, CHUNK), np.float32)
        places, moves = [], []
        for span, array in self._within(spans):
            for at in chunks(array.size):
                own, theirs = array[at], common[span][at]
                size = np.subtract(own, theirs, out=work[: own.size])
                is_small = np.abs(size, out=size) < np.float32(threshold)
                (found,) = np.logical_not(is_small, out=is_small).nonzero()
                places.append(found + (span.start + at.start))
                moves.append(own[found] - theirs[found])
        return Move(np.concatenate(places), np.concatenate(moves))

    def sketch(self, common: Vector, probes: Mapping[MatrixPlace, Factor]) -> Sketch:
        """See `TrainedWeights`."""
        arrays, placed, matrices = self.arrays, self._placed(common), list(probes)
        rights = arrays.cast(arrays.put(np.array([*probes.values()])), arrays.xp.float32)
        shape = *rights.shape[:2], matrices[0].rows
        images = arrays.empty(math.prod(shape)).reshape(shape)
        backs = arrays.zeros(math.prod(rights.shape)).reshape(rights.shape)
        for matrix, right, image, back in zip(matrices, rights, images, backs, strict=True):
            own, theirs = self._values_of(matrix), placed[matrix.span]
            for rows, at in matrix.bands(arrays.batch):
                moved = (own[at] - theirs[at]).reshape(-1, matrix.columns)
                image[:, rows] = part = arrays.matmul(moved, right.T).T
                back += arrays.matmul(part, moved)
        return Sketch(matrices, images, backs)

    def _placed(self, common: Vector) -> Array:
        """Return the common model where z lies."""
        return common

    def _values_of(self, matrix: MatrixPlace) -> Array:
        ((index, inside, _),) = overlaps(self._starts, [matrix.span])
        return self._pieces[index][inside]

    def _within(self, spans: Sequence[slice]) -> list[tuple[slice, Array]]:
        if self.size <= CHUNK and len(self._pieces) > 1:  # a copy is faster than many small passes
            whole = np.concatenate(self._pieces)
            return [(at, whole[at]) for at in spans]
        found = overlaps(self._starts, spans)
        return [(at, self._pieces[index][inside]) for index, inside, at in found]


def overlaps(starts: Sequence[int], spans: Iterable[slice]) -> Iterator[tuple[int, slice, slice]]:
    """Cut spans where arrays start; yield an array's index, and places in it and in the model."""
    for span in spans:
        begin = span.start
        while begin < span.stop:
            index = bisect_right(starts, begin) - 1
            end = min(span.stop, starts[index + 1])
            yield index, slice(begin - starts[index], end - starts[index]), slice(begin, end)
            begin = end
