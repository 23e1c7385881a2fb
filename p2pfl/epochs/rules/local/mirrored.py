"""The passes of `pieces.py` on an accelerator.

A *mirror* of the common model lies beside z and gets the same updates, so only those cross the bus.
Nothing relies on its bits, since the exact model stays on the host. Both are flat, because the host
pays for each kernel that it starts, and a model has hundreds of small arrays.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.arrays import Array, Arrays
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.common import NO_MOVE, UNIT, Move
from p2pfl.epochs.rules.model.products import MatrixPlace


class _Uploaded(NamedTuple):
    """A move on the device; each product is `left @ right`."""

    at: Array
    values: Array
    products: list[tuple[MatrixPlace, Array, Array]]

    @classmethod
    def of(cls, move: Move, arrays: Arrays) -> _Uploaded:
        at, values = arrays.put(move.at.astype(np.int32)), arrays.put(move.values)
        if not move.products:
            return cls(at, values, [])
        matrices, lefts, steps, rights = zip(*move.products, strict=True)
        factors = [one.ravel() for one in (*lefts, *rights)]
        flat = arrays.cast(arrays.put(np.concatenate(factors)), arrays.xp.float32)
        parts = arrays.split(flat, [*map(len, factors)])
        scales = arrays.split(arrays.put(np.concatenate(steps)), [*map(len, steps)])
        products = [
            (one, left.reshape(-1, one.rows).T * scale, right.reshape(-1, one.columns))
            for one, left, scale, right in zip(
                matrices, parts, scales, parts[len(lefts) :], strict=False
            )
        ]
        return cls(at, values, products)

    def add_to(self, flat: Array, times: float, arrays: Arrays) -> None:
        if len(self.at):
            flat[self.at] += times * self.values
        for matrix, left, right in self.products:
            arrays.add_product(flat[matrix.span].reshape(matrix.rows, -1), left, right, times)


class Mirror:
    """The trained values of the common model, where these arrays compute.

    Attributes:
        values: (d,) float32; None until they are first needed, and after `forget`.
    """

    def __init__(self, arrays: Arrays) -> None:
        self.arrays = arrays
        self.forget()

    def forget(self) -> None:
        """Take note that the common model may change by something other than updates."""
        self.values: Array | None = None
        self._on_grid: set[MatrixPlace] = set()

    def add(self, move: _Uploaded, sign: int = 1) -> None:
        """Round as `CommonModel` does, which gives its bits for weights below 4."""
        if (values := self.values) is None:
            return
        if len(move.at):
            values[move.at] = (values[move.at] / UNIT).round() * UNIT
        for matrix in {one[0] for one in move.products} - self._on_grid:
            for at in chunks(matrix.rows * matrix.columns, self.arrays.batch):
                values[matrix.span][at] = (values[matrix.span][at] / UNIT).round() * UNIT
            self._on_grid.add(matrix)
        move.add_to(values, sign, self.arrays)

    def ahead(
        self, common: Vector, pending: Move, moves: Sequence[Move]
    ) -> AbstractContextManager[Array]:
        """Lend the values for a step that begins at the common model; see `LocalWeights`."""
        if self.values is not None:
            return self.plus(moves)
        Pieces([target := common.copy()]).add(pending)
        return nullcontext(self.arrays.put(target))

    @contextmanager
    def plus(self, moves: Sequence[Move]) -> Iterator[Array]:
        """Lend the values with these moves added; that is done in place, which saves a copy."""
        uploaded = [_Uploaded.of(move, self.arrays) for move in moves if move.size]
        try:
            for move in uploaded:
                self.add(move)
            yield self.values
            for move in uploaded:
                self.add(move, -1)
        except BaseException:  # such as Ctrl-C
            self.forget()
            raise


class Mirrored(Pieces):
    """The `TrainedWeights` of z, (d,) float32, beside its mirror; use it in `Arrays.working`.

    Its passes read the common model that they are given only if the mirror has no values.
    """

    def __init__(self, z: Array, mirror: Mirror) -> None:
        super().__init__([z], arrays=mirror.arrays)
        self._z = z
        self._mirror = mirror

    def add(self, *moves: Move, own: Move = NO_MOVE, times: float = 0.0) -> None:
        """See `TrainedWeights`."""
        for move, factor in ((own, times), *((move, 1.0) for move in moves)):
            if move.size:
                self._mirror.add(uploaded := _Uploaded.of(move, self.arrays))
                if factor:
                    uploaded.add_to(self._z, factor, self.arrays)

    def add_dense(self, values: Vector) -> None:
        """See `TrainedWeights`."""
        self._mirror.forget()
        self._z += self.arrays.put(values[: self.size])

    def sample(self, common: Vector, spans: Sequence[slice], stride: int, offset: int) -> Vector:
        """See `TrainedWeights`."""
        ranges = [
            np.arange(at.start + (offset - at.start) % stride, at.stop, stride) for at in spans
        ]
        places = self.arrays.put(np.concatenate(ranges).astype(np.int32))
        return self.arrays.get(self._z[places] - self._placed(common)[places])

    def above(self, common: Vector, spans: Sequence[slice], threshold: float) -> Move:
        """See `TrainedWeights`; spans are joined, since each search makes the host wait."""
        arrays, mirror, places, moves = self.arrays, self._placed(common), [], []
        for group in _groups(spans, arrays.batch):
            moved = self._joined(self._z, group) - self._joined(mirror, group)
            (found,) = arrays.xp.where(~(abs(moved) < threshold))
            within, values = arrays.get_all([arrays.cast(found, arrays.xp.int32), moved[found]])
            ends = np.cumsum([at.stop - at.start for at in group])
            shifts = np.array([at.stop for at in group]) - ends
            places.append(within + shifts[np.searchsorted(ends, within, "right")])
            moves.append(values)
        return Move(np.concatenate(places), np.concatenate(moves))

    def _joined(self, values: Array, spans: list[slice]) -> Array:
        bounds = 0, *(bound for at in spans for bound in (at.start, at.stop)), self.size
        pieces = self.arrays.split(values, [stop - start for start, stop in pairwise(bounds)])
        return pieces[1] if len(spans) == 1 else self.arrays.xp.concatenate(pieces[1::2])

    def _placed(self, common: Vector) -> Array:
        if self._mirror.values is None:
            self._mirror.values = self.arrays.put(common[: self.size])
        return self._mirror.values


def _groups(spans: Sequence[slice], most: int) -> Iterator[list[slice]]:
    group: list[slice] = []
    size = 0
    for span in spans:
        for at in chunks(span.stop - span.start, most):
            if size + at.stop - at.start > most:
                yield group
                group, size = [], 0
            group.append(slice(span.start + at.start, span.start + at.stop))
            size += at.stop - at.start
    yield group
