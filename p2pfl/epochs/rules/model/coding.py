"""The parts of an update as bytes, Huffman-coded. Sizes are checked before anything is inflated."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Container, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.epochs.rules.model.products import (
    MATRICES_MAX,
    RANK_MAX,
    REACH_MAX,
    SIDE_MIN,
    STEPS,
    MatrixPlace,
    Product,
)
from p2pfl.errors import WireError

FACTOR_VALUES_MAX = 3 << 23
"""Of one update; they fill under half of its bytes."""
_ESCAPE = 255
_HEAD = struct.Struct("<IIIB")

type Integers = NDArray[np.int64]


def pack_numbers(numbers: Integers) -> bytes:
    """Compress numbers below 2^32: a byte for each, and then the few that need more."""
    wide = numbers[numbers >= _ESCAPE].astype("<u4").view(np.uint8).reshape(-1, 4)
    narrow = _deflate(np.minimum(numbers, _ESCAPE).astype(np.uint8).tobytes())
    return narrow + (zlib.compress(wide.T.tobytes(), 1) if wide.size else b"")


def unpack_numbers(data: bytes, count: int) -> Integers:
    """Read so many of `pack_numbers`, or raise `WireError`."""
    narrow, rest = _inflate(data, count)
    numbers = narrow.astype(np.int64)
    if (escaped := np.flatnonzero(narrow == _ESCAPE)).size:
        planes, _ = _inflate(rest, 4 * escaped.size)
        numbers[escaped] = planes.reshape(4, -1).T.copy().view("<u4")[:, 0]
    return numbers


def pack_moments(codes: bytes) -> bytes:
    """Compress them as differences, since neighbours are alike."""
    if not codes:
        return b""
    differences = np.diff(np.frombuffer(codes, np.uint8), prepend=np.uint8(0))
    return len(codes).to_bytes(4, "little") + _deflate(differences.tobytes())


def unpack_moments(data: bytes) -> bytes:
    """Read what `pack_moments` has made, or raise `WireError`."""
    if not data:
        return b""
    differences = _inflate_huffman(data[4:], int.from_bytes(data[:4], "little"))
    return np.cumsum(differences, dtype=np.uint8).tobytes()


def pack_products(products: Sequence[Product]) -> bytes:
    """Serialise those of rising matrices: their count, their shapes, all steps, and all factors."""
    if not products:
        return b""
    heads = b"".join(_HEAD.pack(*one.matrix, one.steps.size) for one in products)
    steps = np.searchsorted(STEPS, np.concatenate([one.steps for one in products]))
    factors = _deflate(b"".join(one.left.tobytes() + one.right.tobytes() for one in products))
    return len(products).to_bytes(2, "little") + heads + steps.astype(np.uint8).tobytes() + factors


def unpack_products(
    data: bytes, size: int, matrices: Container[MatrixPlace] | None
) -> tuple[Product, ...]:
    """Read them for a model of so many values; a host does not know its matrices.

    Raises:
        WireError: they are malformed, or would take over one pass of `RANK_MAX` to add.
    """
    if not data:
        return ()
    count = int.from_bytes(data[:2], "little")
    steps_at = 2 + count * _HEAD.size
    if not 0 < count <= MATRICES_MAX or len(data) < steps_at:
        raise WireError(f"it states {count} products in {len(data)} bytes")
    ranks = _ranks(data[2:steps_at], size, matrices)
    total = sum(rank * matrix.sides for matrix, rank in ranks.items())
    if total > FACTOR_VALUES_MAX:
        raise WireError(f"its factors have {total} values, expected at most {FACTOR_VALUES_MAX}")
    factors_at = steps_at + sum(ranks.values())
    values = _inflate_huffman(data[factors_at:], total).view(np.int8)
    codes = np.frombuffer(data[steps_at:factors_at], np.uint8)
    if codes.max() >= len(STEPS):
        raise WireError(f"it has step {codes.max()}, expected one below {len(STEPS)}")
    products = []
    for matrix, rank in ranks.items():
        middle, end = rank * matrix.rows, rank * matrix.sides
        left, right = values[:middle].reshape(rank, -1), values[middle:end].reshape(rank, -1)
        products.append(Product(matrix, left, STEPS[codes[:rank]], right))
        if (reach := products[-1].reach) > REACH_MAX:
            raise WireError(f"a product adds up to {reach:g}, expected at most {REACH_MAX:g}")
        values, codes = values[end:], codes[rank:]
    return tuple(products)


def _ranks(
    heads: bytes, size: int, matrices: Container[MatrixPlace] | None
) -> dict[MatrixPlace, int]:
    ranks, end = {}, 0
    for start, rows, columns, rank in _HEAD.iter_unpack(heads):
        matrix = MatrixPlace(start, rows, columns)
        fits = end <= start and matrix.span.stop <= size and min(rows, columns) >= SIDE_MIN
        if not fits or (matrices is not None and matrix not in matrices):
            raise WireError(f"the model has no further matrix of {rows} x {columns} at {start}")
        most = min(rows, columns, RANK_MAX)
        if not 0 < rank <= most:
            raise WireError(f"a product has rank {rank}, expected 1 to {most}")
        ranks[matrix], end = rank, matrix.span.stop
    return ranks


def _deflate(data: bytes) -> bytes:
    huffman = zlib.compressobj(1, strategy=zlib.Z_HUFFMAN_ONLY)
    return huffman.compress(data) + huffman.flush()


def _inflate_huffman(data: bytes, nbytes: int) -> NDArray[np.uint8]:
    """Such a code has at least a bit for each byte, so a short message cannot cause much work."""
    if nbytes > 8 * len(data):
        raise WireError(f"its values do not have the {nbytes} bytes that it states")
    return _inflate(data, nbytes)[0]


def _inflate(data: bytes, nbytes: int) -> tuple[NDArray[np.uint8], bytes]:
    """Return exactly so many bytes, and what follows their stream."""
    stream = zlib.decompressobj()
    try:
        found = stream.decompress(data, nbytes + 1)
    except zlib.error as error:
        raise WireError(f"its values cannot be decompressed: {error}") from None
    if len(found) != nbytes or not stream.eof:
        raise WireError(f"its values do not have the {nbytes} bytes that it states")
    return np.frombuffer(found, np.uint8), stream.unused_data
