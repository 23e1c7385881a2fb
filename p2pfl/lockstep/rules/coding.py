"""Updates in four bits a value, and their weighted sum.

    update := a float32 scale for every block | 64 bytes for every block whose scale is not 0

A block is 128 values of one array, filled up with zeros. Its scale is max|value| / 7, and a value
is (code - 8) x scale; the first of two codes is the low half of their byte. Adding takes only
single float32 products and sums, in a fixed order, so every device gets the same bits.

The rounding error is dropped: at four bits, feeding it back gains nothing for steps. For large
edits, see `loop/lockstep/remainder.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.codecs import Bytes
from p2pfl.core.parameters import CHUNK, Layout, Vector, chunks
from p2pfl.errors import LearnerError, WireError

BLOCK = 128
_BLOCK_BYTES = BLOCK // 2
_BLOCK_STARTS = np.arange(0, CHUNK, BLOCK)
_SCALE_MIN = 1e-30
"""Keeps products clear of the subnormal numbers, which some processors round to 0."""
_SCALE_MAX = 1e12
"""No sum of such updates overflows."""
_SAMPLED_BLOCKS = 1024
_SQUARES = np.add.outer(*[np.arange(-8, 8, dtype=np.float32) ** 2] * 2).ravel()
"""For each byte, the sum of the squares of its two values at a scale of 1."""


class Weighted(NamedTuple):
    """A valid update with its factors for trained values, and for running statistics."""

    data: Bytes
    trained: float
    statistics: float


def nbytes_max(layout: Layout) -> int:
    """The size of an update that changes every block."""
    return (4 + _BLOCK_BYTES) * _block_count(layout)


def encode(
    layout: Layout,
    arrays: Iterable[Vector],
    start: Vector,
    shares: Mapping[int, float] | None = None,
) -> Bytes:
    """Encode the way from `start`, (d,), to `arrays`: one flat float32 for each of the layout.

    Args:
        shares: of the arrays at these places, only that share of the way is sent.

    Raises:
        LearnerError: a value is not finite, or has moved absurdly far.
    """
    data = np.empty(nbytes_max(layout), np.uint8)  # pages that stay untouched cost nothing
    end = 4 * _block_count(layout)
    scales = data[:end].view("<f4")
    block = 0
    buffers = np.empty((2, CHUNK), np.float32)
    for place, (array, begin) in enumerate(zip(arrays, layout.views(start).values(), strict=True)):
        flat = begin.reshape(-1)
        for at in chunks(array.size):
            count = at.stop - at.start
            delta, spare = buffers[:, : BLOCK * _blocks_of(count)]
            with np.errstate(over="ignore", invalid="ignore"):
                np.subtract(array[at], flat[at], out=delta[:count])
            delta[count:] = 0
            if shares and place in shares:
                delta *= np.float32(shares[place])
            scale = _scales(delta, spare)
            scales[block : block + scale.size] = scale
            block += scale.size
            pairs = _pairs(delta.reshape(-1, BLOCK), scale, spare)
            data[end : end + pairs.size] = pairs
            end += pairs.size
    return data[:end]


def check(layout: Layout, data: Bytes) -> None:
    """Check a peer's update.

    Raises:
        WireError: it does not fit the layout, or is not finite.
    """
    scale_bytes = 4 * _block_count(layout)
    if data.size < scale_bytes:
        raise WireError(f"update has {data.size} bytes, expected at least {scale_bytes}")
    scales = data[:scale_bytes].view("<f4")
    if not ((scales >= 0) & (scales <= _SCALE_MAX)).all():
        raise WireError(f"update has a scale that is not from 0 to {_SCALE_MAX:g}")
    expected = scale_bytes + _BLOCK_BYTES * np.count_nonzero(scales)
    if data.size != expected:
        raise WireError(f"update has {data.size} bytes, expected {expected}")


def norm(layout: Layout, data: Bytes) -> float:
    """The l2 norm of a valid update; of a large one, from all scales and a sample of the codes."""
    end = 4 * _block_count(layout)
    scales = data[:end].view("<f4")
    squares = scales[scales > 0].astype(np.float64) ** 2
    if not squares.size:
        return 0.0
    every = -(-squares.size // _SAMPLED_BLOCKS)
    of_codes = _SQUARES[data[end:].reshape(-1, _BLOCK_BYTES)[::every]].sum(axis=1)
    return float(np.sqrt(squares.sum() * np.average(of_codes, weights=squares[::every])))


def add(layout: Layout, x: Vector, updates: Sequence[Weighted]) -> Iterator[Vector]:
    """Add updates to x, (d,) float32, in place; yields each part of x in turn, once it is final."""
    places = [4 * _block_count(layout)] * len(updates)
    block = 0
    done = 0
    for array in layout.views(x).values():
        flat = array.reshape(-1)
        is_trained = done < layout.trained_size
        done += flat.size
        for at in chunks(flat.size):
            part = flat[at]
            end = block + _blocks_of(part.size)
            for index, (data, trained, statistics) in enumerate(updates):
                scale = data[4 * block : 4 * end].view("<f4")
                first = places[index]
                places[index] += _BLOCK_BYTES * int(np.count_nonzero(scale))
                factor = trained if is_trained else statistics
                if factor and places[index] > first:
                    _add_part(part, scale, data[first : places[index]], factor)
            block = end
            yield part


def _scales(delta: Vector, spare: Vector) -> Vector:
    # magnitudes are ordered like their bits, NaN last, and integers are compared faster
    bits = np.bitwise_and(delta.view(np.int32), 0x7FFFFFFF, out=spare.view(np.int32))
    largest = np.maximum.reduceat(bits, _BLOCK_STARTS[: bits.size // BLOCK])
    scale: Vector = largest.view(np.float32) / np.float32(7)
    if not (scale <= _SCALE_MAX).all():
        raise LearnerError("the loop's weights are not finite")
    scale[scale < _SCALE_MIN] = 0
    return scale


def _pairs(table: Vector, scale: Vector, spare: Vector) -> NDArray[np.uint16]:
    """The low byte of each number has the codes of two values."""
    if not scale.all():
        rows = scale.nonzero()[0]
        table = table[rows]
        scale = scale[rows]
    codes = spare[: table.size]
    np.einsum("ij,i->ij", table, 1 / scale, out=codes.reshape(-1, BLOCK))
    codes += np.float32(8.5)
    pairs = codes.astype(np.uint8).view("<u2")
    pairs |= pairs >> 4
    return pairs


def _add_part(part: Vector, scale: Vector, codes: Bytes, factor: float) -> None:
    pairs = codes.astype("<u2")
    pairs |= pairs << 4
    pairs &= 0x0F0F
    rows = scale.nonzero()[0]
    flat = np.repeat(scale[rows] * np.float32(factor), BLOCK)
    flat *= pairs.view(np.int8) - np.int8(8)
    if len(rows) == len(scale):
        part += flat[: part.size]
        return
    values = flat.reshape(-1, BLOCK)
    whole, rest = divmod(part.size, BLOCK)
    if rest and scale[-1]:
        part[-rest:] += values[-1, :rest]
        rows = rows[:-1]
    part[: whole * BLOCK].reshape(-1, BLOCK)[rows] += values[: len(rows)]


def _blocks_of(count: int) -> int:
    return -(-count // BLOCK)


def _block_count(layout: Layout) -> int:
    return sum(_blocks_of(entry.size) for entry in layout.entries)
