"""A basis for each matrix of a model: its four-bit codes, and the model's products with it.

A *factor* has one row for each direction. A basis lies along one side of its matrix, and that
matrix's part of the projection along the other. All work on a whole model yields between chunks.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import Bytes
from p2pfl.core.parameters import CHUNK, Vector
from p2pfl.core.parameters.matmul import matmul
from p2pfl.core.update.base import Delta
from p2pfl.gossip.rules.low_rank.shapes import Shapes

_LARGEST_CODE, _ZERO = 7, 8
"""Zero is exact, since most rows of an embedding have no update."""
_RIDGE = 0.5
"""Beside squared codes, whose sum is at least 49 in each direction of an honest basis."""


def orthonormalised(directions: NDArray[Any], ridge: float) -> Vector:
    """Return Gram-Schmidt's basis of (rank, n) directions, by a Cholesky factorisation.

    The ridge shrinks a direction that the earlier ones nearly span, in place of blowing up its
    rounding. So whatever the directions, projecting on the result never lengthens a vector.
    """
    wide = directions.astype(np.float64)
    gram = matmul(wide, wide.T)
    gram.flat[:: len(gram) + 1] += ridge + 1e-13 * gram.trace()
    return matmul(np.linalg.inv(np.linalg.cholesky(gram)), wide).astype(np.float32)


def encode(bases: Sequence[Vector], out: Bytes) -> None:
    """Write the codes of (rank, side) bases; a direction's length is not kept."""
    codes, done = np.full(2 * out.size, _ZERO, np.uint8), 0
    for basis in bases:
        scaled = basis * (_LARGEST_CODE / (np.abs(basis).max(axis=1, keepdims=True) + 1e-30))
        scaled += _ZERO + 0.5
        codes[done : done + basis.size] = scaled.ravel()
        done += basis.size
    np.bitwise_or(codes[: out.size], codes[out.size :] << 4, out=out)


def decoded(shapes: Shapes, data: Bytes) -> Generator[None, None, list[Vector]]:
    """Return the orthonormal bases of these codes. Any bytes give bases that are safe to use."""
    codes = np.concatenate([data & 15, data >> 4]).view(np.int8) - np.int8(_ZERO)
    bases, done, yielded_at = [], 0, 0
    for matrix in shapes.matrices:
        if done - yielded_at > CHUNK // 4:
            yielded_at = done
            yield
        own = codes[done : done + shapes.rank * matrix.sides[1]]
        bases.append(orthonormalised(own.reshape(shapes.rank, -1), _RIDGE))
        done += own.size
    return bases


def factors_in(shapes: Shapes, projection: Vector) -> list[Vector]:
    """Return a view of each matrix's part of a projection, (rank, other side)."""
    return [projection[at].reshape(shapes.rank, -1) for at in shapes.places]


def projected(shapes: Shapes, bases: Sequence[Vector], x: Delta) -> Generator[None, None, Vector]:
    """Return the projection of a model or an update, (shapes.values,)."""
    projection = np.zeros(shapes.values, np.float32)
    factors = factors_in(shapes, projection)
    for at, pieces in shapes.chunks:
        if at.start:
            yield
        values = x[at]
        with np.errstate(over="ignore", invalid="ignore"):
            for number, rows, inside in pieces:
                if number is None:
                    projection[rows] = values[inside]
                    continue
                matrix, product = shapes.matrices[number], factors[number]
                block = values[inside].reshape(-1, matrix.columns)
                if matrix.has_basis_over_rows:
                    product += matmul(block.T, bases[number][:, rows].T).T
                else:
                    product[:, rows] += matmul(block, bases[number].T).T
    return projection


def lifted(shapes: Shapes, bases: Sequence[Vector], flow: Vector) -> Iterator[tuple[slice, Vector]]:
    """Yield the chunks of the model's move whose projection is `flow`, with their places."""
    factors = factors_in(shapes, flow)
    for at, pieces in shapes.chunks:
        move = np.empty(at.stop - at.start, np.float32)
        for number, rows, inside in pieces:
            if number is None:
                move[inside] = flow[rows]
                continue
            left, right = factors[number], bases[number]
            if shapes.matrices[number].has_basis_over_rows:
                left, right = right, left
            move[inside] = matmul(left[:, rows].T, right).ravel()
        yield at, move
