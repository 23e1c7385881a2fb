"""How a low-rank exchange divides a model into matrices, and where each stands in its payloads.

A request describes that itself, since a relay does not know the model's arrays.

    request   the bases | the projection, as blocks of the near codec | statistics, float32
    reply     the flow, as ternary blocks | the statistics' flow, bfloat16

The *projection* has, in the model's order, each matrix times its basis, and all other trained
values as they are. Running statistics stay out of it: a block spreads its error over all its
values, so large statistics would drown the small ones.
"""

from __future__ import annotations

import struct
from functools import cached_property, lru_cache
from typing import NamedTuple

from p2pfl.core.codecs import NEAR, TERNARY, codec_of, round_trip_nbytes
from p2pfl.core.parameters import Layout
from p2pfl.core.parameters.parts import BLOCK
from p2pfl.errors import WireError

RANK_MAX = 64
MATRICES_MAX = 512
"""Of a model with more, only the largest are projected."""
_BASIS_MAX = 12 * 2**18
"""Values in the basis of one matrix, which is orthonormalised without yielding. At rank 12 that
allows a side of 262,144, as the largest vocabularies have."""
_HEAD = struct.Struct("<BQ")
"""The rank, and the number of running statistics."""
_TURNED = 128
"""Added to the rank if the bases lie along the shorter sides."""
_MATRIX = struct.Struct("<QII")
_NEAR_BYTES = round_trip_nbytes(NEAR, BLOCK) / BLOCK


class Matrix(NamedTuple):
    """Consecutive values of a model, row by row; those that go as they are have one column.

    Attributes:
        is_turned: its basis lies along the shorter side, and not along the longer.
    """

    start: int
    rows: int
    columns: int
    is_turned: bool = False

    @property
    def stop(self) -> int:
        """Where it ends in the model."""
        return self.start + self.rows * self.columns

    @property
    def has_basis_over_rows(self) -> bool:
        """Whether its basis has a value for each row, and not for each column."""
        return (self.rows > self.columns) != self.is_turned

    @property
    def sides(self) -> tuple[int, int]:
        """That of its projection, and that of its basis."""
        return (self.columns, self.rows) if self.has_basis_over_rows else (self.rows, self.columns)

    def gains_by(self, rank: int) -> bool:
        """Whether it can be projected at this rank, and then takes fewer bytes than as it is."""
        short, long = sorted(self.sides)
        fits = rank < short and rank * long <= _BASIS_MAX
        return fits and rank * (short + long / 2 / _NEAR_BYTES) < short * long


class MatrixRows(NamedTuple):
    """Some rows of a matrix.

    Attributes:
        matrix: its number in `Shapes.matrices`; None for values that go as they are.
        rows: of that matrix; else where the values stand in the projection.
        at: where they stand in their batch.
    """

    matrix: int | None
    rows: slice
    at: slice


class Shapes:
    """One division of a model of `size` values, whose last `statistics` are running statistics.

    Attributes:
        places: of each matrix in the projection.
        values: the size of the projection.
        basis_sizes: the values in each matrix's basis.
        basis_at, blocks_at, statistics_at: the bytes of a request.
        reply_nbytes: those of its reply.
    """

    def __init__(self, size: int, statistics: int, matrices: tuple[Matrix, ...], rank: int) -> None:
        self.size, self.matrices, self.rank = size, matrices, rank
        self.statistics = slice(size - statistics, size)
        self.is_turned = any(one.is_turned for one in matrices)
        self.packed = _HEAD.pack(rank + _TURNED * self.is_turned, statistics) + b"".join(
            _MATRIX.pack(one.start, one.rows, one.columns) for one in matrices
        )
        self.places: list[slice] = []
        self.values = 0
        self._runs: list[tuple[int | None, Matrix, int]] = []
        done = 0
        for number, matrix in enumerate(matrices):
            self._add(None, Matrix(done, matrix.start - done, 1))
            self._add(number, matrix)
            done = matrix.stop
        self._add(None, Matrix(done, self.statistics.start - done, 1))
        self._batches: dict[int, list[tuple[slice, list[MatrixRows]]]] = {}
        self._unprojected: dict[tuple[int, int], list[slice]] = {}
        self.basis_sizes = [rank * one.sides[1] for one in matrices]
        self.basis_at = slice(0, -(-sum(self.basis_sizes) // 8) * 4)
        stop = self.basis_at.stop + codec_of(NEAR).nbytes(self.values)
        self.blocks_at = slice(self.basis_at.stop, stop)
        self.statistics_at = slice(stop, stop + 4 * statistics)
        self.reply_nbytes = codec_of(TERNARY).nbytes(self.values) + 2 * statistics

    @cached_property
    def turned(self) -> Shapes:
        """The same division, with each basis along the other side of its matrix."""
        matrices = tuple(one._replace(is_turned=not one.is_turned) for one in self.matrices)
        return Shapes(self.size, self.size - self.statistics.start, matrices, self.rank)

    @property
    def request_nbytes(self) -> int:
        """The size of a request's payload."""
        return self.statistics_at.stop

    @property
    def nbytes(self) -> int:
        """The payload bytes of a request and its reply."""
        return self.request_nbytes + self.reply_nbytes

    def batches(self, most: int) -> list[tuple[slice, list[MatrixRows]]]:
        """Cover the trained values by batches of whole rows; return each with its pieces."""
        if most not in self._batches:
            found: list[tuple[slice, list[MatrixRows]]] = [(slice(0, 0), [])]
            for run in self._runs:
                _fill(found, most, *run)
            self._unprojected |= {
                (at.start, at.stop): [one.at for one in pieces if one.matrix is None]
                for at, pieces in found
            }
            self._batches[most] = found
        return self._batches[most]

    def unprojected_in(self, at: slice) -> list[slice]:
        """Return where values that go as they are stand in a batch, or in the statistics."""
        return self._unprojected.get((at.start, at.stop), [slice(None)])

    def _add(self, number: int | None, matrix: Matrix) -> None:
        """Give a matrix its place in the projection."""
        before = self.values
        self._runs.append((number, matrix, before if number is None else 0))
        self.values += matrix.rows if number is None else self.rank * matrix.sides[0]
        if number is not None:
            self.places.append(slice(before, self.values))


def _fill(
    batches: list[tuple[slice, list[MatrixRows]]],
    most: int,
    number: int | None,
    matrix: Matrix,
    offset: int,
) -> None:
    """Add a matrix's rows, which count from `offset`, to the last batch and to new ones."""
    first = 0
    while first < matrix.rows:
        at, pieces = batches[-1]
        filled = at.stop - at.start
        count = min((most - filled) // matrix.columns, matrix.rows - first)
        if count <= 0 and filled:
            batches.append((slice(at.stop, at.stop), []))
            continue
        count = max(count, 1)
        rows, added = slice(offset + first, offset + first + count), count * matrix.columns
        pieces.append(MatrixRows(number, rows, slice(filled, filled + added)))
        batches[-1] = slice(at.start, at.stop + added), pieces
        first += count


def rank_in(packed: bytes) -> int:
    """Return the rank of `Shapes.packed`."""
    return packed[0] % _TURNED


def shapes_of(layout: Layout, rank: int) -> Shapes | None:
    """Divide a model for this rank; None if it has no matrix that gains by it.

    An array of more than two dimensions, such as a convolution's, has one row for each output.
    """
    found, start = [], 0
    for entry in layout.entries:
        if len(entry.shape) > 1 and entry.size and start < layout.trained_size:
            found.append(Matrix(start, entry.shape[0], entry.size // entry.shape[0]))
        start += entry.size
    gaining = [one for one in found if one.gains_by(rank)]
    largest = sorted(gaining, key=lambda one: one.start - one.stop)[:MATRICES_MAX]
    statistics = layout.size - layout.trained_size
    return Shapes(layout.size, statistics, tuple(sorted(largest)), rank) if largest else None


@lru_cache(16)
def unpack_shapes(packed: bytes, size: int) -> Shapes:
    """Read a peer's `Shapes.packed`, for a model of `size` values.

    Raises:
        WireError: they do not fit into that model, their rank does not fit them, or their exchange
            would be larger than one of the whole model, and so need several copies of it.
    """
    count, rest = divmod(len(packed) - _HEAD.size, _MATRIX.size)
    if rest or not 0 < count <= MATRICES_MAX:
        raise WireError(f"shapes have {len(packed)} bytes, expected 1 to {MATRICES_MAX} matrices")
    head, statistics = _HEAD.unpack_from(packed)
    is_turned, rank = head >= _TURNED, head % _TURNED
    if not 0 < rank <= RANK_MAX:
        raise WireError(f"rank is {rank}, expected 1 to {RANK_MAX}")
    places = _MATRIX.iter_unpack(packed[_HEAD.size :])
    matrices, done = tuple(Matrix._make((*one, is_turned)) for one in places), 0
    for one in matrices:
        if not one.gains_by(rank):
            raise WireError(f"a matrix of {one.rows} x {one.columns} does not fit rank {rank}")
        if one.start < done or one.stop > size - statistics:
            raise WireError(
                f"a matrix has the values {one.start} to {one.stop}, "
                f"expected {done} to at most {size - statistics}"
            )
        done = one.stop
    shapes, most = Shapes(size, statistics, matrices, rank), round_trip_nbytes(NEAR, size)
    if shapes.nbytes > most:
        raise WireError(f"the exchange has {shapes.nbytes} bytes, expected at most {most}")
    return shapes
