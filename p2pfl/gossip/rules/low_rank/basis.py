"""A basis for each matrix of a model: its four-bit codes, and the model's products with it.

A *factor* has one row for each direction. A basis lies along one side of its matrix, and that
matrix's part of the projection along the other. All work on a whole model yields between batches.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence

import numpy as np

from p2pfl.core.codecs import Bytes
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.update.base import Delta
from p2pfl.gossip.rules.low_rank.shapes import Shapes

_LARGEST_CODE, _ZERO = 7, 8
"""Zero is exact, since most rows of an embedding have no update."""
_RIDGE = 0.5
"""Beside squared codes, whose sum is at least 49 in each direction of an honest basis."""


def stacks(sizes: Sequence[int], arrays: Arrays) -> Iterator[list[int]]:
    """Yield the numbers of factors that have the same size, and fit into a quarter of a batch.

    A stack takes as many calls as one factor, and calls are most of a device's time here.
    """
    alike: dict[int, list[int]] = {}
    for number, size in enumerate(sizes):
        alike.setdefault(size, []).append(number)
    for size, numbers in alike.items():
        most = max(arrays.batch // 4 // size, 1)
        for first in range(0, len(numbers), most):
            yield numbers[first : first + most]


def stacked(factors: Sequence[Array], numbers: Sequence[int], arrays: Arrays) -> Array:
    """Return those with these numbers as one array, which must not be changed."""
    chosen = [factors[number] for number in numbers]
    return chosen[0][None] if len(chosen) == 1 else arrays.xp.stack(chosen)


def orthonormalised(directions: Array, ridge: float, arrays: Arrays = HOST) -> Array:
    """Return Gram-Schmidt's bases of (k, rank, n) directions, by Cholesky factorisations.

    The ridge shrinks a direction that the earlier ones nearly span, in place of blowing up its
    rounding. So whatever the directions, projecting on the result never lengthens a vector.
    """
    xp = arrays.xp
    wide = arrays.cast(directions, xp.float64)
    grams = arrays.matmul(wide, wide.mT)
    identity = xp.eye(wide.shape[1], dtype=xp.float64, device=arrays.device)
    grams += identity * (ridge + 1e-13 * (grams * identity).sum(axis=(1, 2), keepdims=True))
    return arrays.cast(arrays.matmul(arrays.inverse_cholesky(grams), wide), xp.float32)


def encode(shapes: Shapes, bases: Sequence[Array], out: Bytes, arrays: Arrays = HOST) -> None:
    """Write the codes of (rank, side) bases; a direction's length is not kept."""
    xp, sizes, found = arrays.xp, shapes.basis_sizes, dict[int, Array]()
    for numbers in stacks(sizes, arrays):
        stack = stacked(bases, numbers, arrays)
        scaled = stack * (_LARGEST_CODE / (xp.amax(xp.abs(stack), axis=2, keepdims=True) + 1e-30))
        scaled += _ZERO + 0.5
        flat = arrays.cast(scaled, xp.uint8).reshape(len(numbers), -1)
        found.update(zip(numbers, flat, strict=True))
    padding = xp.full((2 * out.size - sum(sizes),), _ZERO, dtype=xp.uint8, device=arrays.device)
    codes = xp.concatenate([*map(found.get, range(len(sizes))), padding])
    out[:] = arrays.get(codes[: out.size] | codes[out.size :] << 4)


def decoded(
    shapes: Shapes, data: Bytes, arrays: Arrays = HOST
) -> Generator[None, None, list[Array]]:
    """Return the orthonormal bases of these codes. Any bytes give bases that are safe to use."""
    xp, sizes, packed = arrays.xp, shapes.basis_sizes, arrays.put(data)
    codes = xp.concatenate([packed & 15, packed >> 4]).view(xp.int8) - _ZERO
    of_matrices, bases, worked = arrays.split(codes[: sum(sizes)], sizes), dict[int, Array](), 0
    for numbers in stacks(sizes, arrays):
        if worked > arrays.batch // 4:
            worked = 0
            yield
        stack = stacked(of_matrices, numbers, arrays).reshape(len(numbers), shapes.rank, -1)
        bases.update(zip(numbers, orthonormalised(stack, _RIDGE, arrays), strict=True))
        worked += len(numbers) * sizes[numbers[0]]
    return [bases[number] for number in range(len(sizes))]


def factors_in(shapes: Shapes, projection: Array) -> list[Array]:
    """Return a view of each matrix's part of a projection, (rank, other side)."""
    return [projection[at].reshape(shapes.rank, -1) for at in shapes.places]


def projected(
    shapes: Shapes, bases: Sequence[Array], x: Delta, arrays: Arrays = HOST
) -> Generator[None, None, Array]:
    """Return the projection of a model or an update, (shapes.values,)."""
    projection = arrays.zeros(shapes.values)
    factors = factors_in(shapes, projection)
    for at, pieces in shapes.batches(arrays.batch):
        if at.start:
            yield
        parts = arrays.split(x[at], [one.at.stop - one.at.start for one in pieces])
        with np.errstate(over="ignore", invalid="ignore"):
            for (number, rows, _), values in zip(pieces, parts, strict=True):
                if number is None:
                    projection[rows] = values
                    continue
                matrix, product = shapes.matrices[number], factors[number]
                block = values.reshape(-1, matrix.columns)
                if matrix.has_basis_over_rows:
                    product += arrays.matmul(block.T, bases[number][:, rows].T).T
                else:
                    product[:, rows] = arrays.matmul(block, bases[number].T).T
    return projection


def lifted(
    shapes: Shapes, bases: Sequence[Array], flow: Array, arrays: Arrays = HOST
) -> Iterator[tuple[slice, Array]]:
    """Yield the batches of the model's move whose projection is `flow`, with their places."""
    factors = factors_in(shapes, flow)
    for at, pieces in shapes.batches(arrays.batch):
        moves = []
        for number, rows, _ in pieces:
            if number is None:
                moves.append(flow[rows])
                continue
            left, right = factors[number], bases[number]
            if shapes.matrices[number].has_basis_over_rows:
                left, right = right, left
            moves.append(arrays.matmul(left[:, rows].T, right).reshape(-1))
        yield at, moves[0] if len(moves) == 1 else arrays.xp.concatenate(moves)
