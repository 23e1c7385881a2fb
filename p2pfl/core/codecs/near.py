"""The `near` codec: 4 bits of a value in the request, 1.6 bits of the flow in the reply.

Two models of one swarm are near each other. So the initiator sends only a value's place on a grid
modulo 16, and the responder takes the nearest such place to its own value (Moniqua: Lu and De Sa,
arXiv:2002.11787). A checksum tells whether a block was within that range; if not, it does not flow.
The flow is rounded to -z, 0 or z, and both ends apply exactly that. What it misses is still there
as a difference next time, so no error is stored. Blocks are rotated first, by signs and a
Hadamard matrix, so that no value sticks out. Each request draws its signs anew: in a fixed basis,
flows would remove all of a difference but its largest values.

Values may lie on a device (`core/parameters/arrays.py`), and blocks are always on the host.
"""

from __future__ import annotations

from functools import reduce
from hashlib import shake_128
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.parameters.parts import BLOCK, bitmap_of, unit_of, units_in

type Blocks = NDArray[Any]

REQUEST = np.dtype(
    [("range", "u1"), ("basis", "u1"), ("check", "<u2"), ("low", "u1", (BLOCK // 2,))]
)
REPLY = np.dtype([("range", "u1"), ("basis", "u1"), ("z", "<u2"), ("trits", "u1", (52,))])
"""`range` is a code of `_RANGES`: the one that was assumed, and the largest difference that was
found, 0 for none. `basis` is a row of `_SIGNS`. `z` is a bfloat16; five trits share a byte."""

STEPS_PER_RANGE = 6
"""So differences of up to 7.5 steps, 1.25 times the range, are decoded."""
GROWTH, _DECAY, _FAST_DECAY = 2.0, 0.97, 0.7
_FAIR_DRAWS = 0.2
"""Share of the draws that ignore ranges, so that wide or forged ones starve no unit."""
_WAIT_KEPT = 0.6
"""Share of a unit's waiting time that is left when it is drawn, and again when it is mixed."""
_THRESHOLD = 0.6
"""In rms; it lets a ternary flow carry the most of a normal block."""
CARRIED = 0.81
"""That share: a ternary flow of weight c moves a model as far as an exact one of weight 0.81 c."""

_RANGES = (2.0 ** ((np.arange(256) - 180) / 4)).astype(np.float32)
_STEPS = _RANGES[:, None] / np.float32(STEPS_PER_RANGE)
_FACTORS = np.frombuffer(shake_128(b"p2pfl near").digest(4 * BLOCK), "<i4") | np.int32(1)
_SIGNS = sliding_window_view(np.where(np.tile(_FACTORS, 2) & 2, 1, -1).astype(np.float32), BLOCK)
_HADAMARD = (reduce(np.kron, [np.array([[1, 1], [1, -1]])] * 4) / 4).astype(np.float32)
_POWERS = 3 ** np.arange(5, dtype=np.uint8)
_TRITS = np.array([0, 1, -1], np.float32)[np.arange(256)[:, None] // _POWERS % 3]


def rotated(values: Array, basis: int | Blocks, arrays: Arrays = HOST) -> Array:
    """(n,) values as (blocks, 256) in the rotated basis; the last block is padded with zeros."""
    if missing := -len(values) % BLOCK:
        values = arrays.xp.concatenate([values, arrays.zeros(missing)])
    return _hadamard(values.reshape(-1, BLOCK) * arrays.look_up(_SIGNS, basis), arrays)


def encode_request(
    values: Array, ranges: Vector, rng: np.random.Generator, out: Blocks, arrays: Arrays = HOST
) -> None:
    """Encode (n,) values into `REQUEST` blocks, for differences within their (blocks,) ranges."""
    xp = arrays.xp
    out["basis"] = basis = int(rng.integers(256))
    with np.errstate(all="ignore"):
        ours = rotated(values, basis, arrays)
        finest = xp.amax(xp.abs(ours), axis=1) * 2.0**-16  # float32 cannot resolve a finer grid
        codes = _code(xp.maximum(arrays.put(ranges), finest), arrays)
        places = arrays.cast((ours / arrays.constant(_STEPS)[codes]).round(), xp.int32)
    low = arrays.cast(places[:, ::2] & 15 | (places[:, 1::2] & 15) << 4, xp.uint8)
    out["range"], out["check"], out["low"] = arrays.get_all([codes, _checksum(places, arrays), low])


def differences(request: Blocks, values: Array, arrays: Arrays = HOST) -> tuple[Array, Array]:
    """The sender's rotated values minus ours, and which blocks were in range; others are zero."""
    xp, packed = arrays.xp, arrays.put(request["low"])
    low = xp.stack([packed & 15, packed >> 4], axis=2).reshape(-1, BLOCK)
    steps, check = arrays.put(_STEPS[request["range"]]), arrays.put(request["check"].astype("i4"))
    with np.errstate(all="ignore"):
        ours = rotated(values, request["basis"], arrays) / steps
        places = ((ours - low) / 16).round() * 16 + low
        is_near = _checksum(arrays.cast(places, xp.int32), arrays) == check
        is_near &= xp.amax(xp.abs(ours), axis=1) < 2**22
        return xp.where(is_near[:, None], (places - ours) * steps, 0), is_near


def encode_reply(
    request: Blocks, values: Array, weight: float, out: Blocks, arrays: Arrays = HOST
) -> NDArray[np.bool_]:
    """Encode weight x (the sender's values - our (n,) values) into `REPLY` blocks.

    Returns:
        Which blocks were in range.
    """
    xp = arrays.xp
    found, is_near = differences(request, values, arrays)
    sizes, power = xp.abs(found), xp.square(found).mean(axis=1, keepdims=True)
    is_sent = sizes > _THRESHOLD * xp.sqrt(power)
    z = (sizes * is_sent).sum(axis=1) / xp.clip(is_sent.sum(axis=1), 1, None)  # least squares
    trits = xp.zeros((len(found), 260), dtype=xp.uint8, device=arrays.device)
    trits[:, :BLOCK] = is_sent.view(xp.uint8) << (found < 0).view(xp.uint8)
    packed = trits[:, 4::5]
    for place in (3, 2, 1, 0):
        packed = packed * 3 + trits[:, place::5]
    of_blocks = z, power, xp.amax(sizes, axis=1), is_near, packed
    z, power, largest, is_near, out["trits"] = arrays.get_all(of_blocks)
    # the share that is not the request's rounding error; else a wide range would add noise
    signal = 1 - np.square(_STEPS[request["range"]]) / 12 / np.maximum(power.astype(float), 1e-60)
    out["z"] = (weight * z * signal[:, 0].clip(0)).astype(np.float32).view(np.uint32) >> 16
    out["basis"] = request["basis"]
    out["range"] = _code(np.where(is_near, largest, GROWTH * _RANGES[request["range"]]), HOST)
    return np.asarray(is_near)


def decode_reply(data: NDArray[np.uint8], size: int, arrays: Arrays = HOST) -> Array:
    """The (size,) flow of a reply's bytes; the same bits on every device, as the sums are exact."""
    blocks = data.view(REPLY)
    trits = arrays.look_up(_TRITS, blocks["trits"]).reshape(len(blocks), -1)[:, :BLOCK]
    flow = _hadamard(trits, arrays) * arrays.look_up(_SIGNS, blocks["basis"])
    flow *= arrays.put(_scales(blocks))[:, None]
    return flow.reshape(-1)[:size]


def is_finite_reply(data: NDArray[np.uint8]) -> bool:
    """Whether a reply's bytes decode to finite values."""
    return bool((data.view(REPLY)["z"] < 0x7000).all())


class Ranges:
    """The largest difference that a node has lately met in each block, with any peer.

    Args:
        x: (d,) its weights, whose scale is the first guess.
    """

    def __init__(self, x: Vector) -> None:
        guess = float(np.abs(x[:: 1 + x.size // 4096]).mean(dtype=float)) / 2 or 0.01
        self._size, self.of_blocks = x.size, np.full(-(-x.size // BLOCK), guess, np.float32)
        self._waited = np.ones(units_in(x.size))

    def update(
        self, blocks: NDArray[np.intp], reply: Blocks, is_near: Blocks | bool = True
    ) -> None:
        """Learn from a reply about these blocks; no peer changes a range more than fourfold.

        A block that was out of a peer's range is no reason to narrow ours.
        """
        old, seen = self.of_blocks[blocks], _RANGES[reply["range"]]
        least = old * np.where(is_near, np.where(seen < old / 3, _FAST_DECAY, _DECAY), 1)
        self.of_blocks[blocks] = np.where(reply["range"], seen.clip(least, 4 * old), old)
        self._waited[blocks[reply["z"] > 0] * BLOCK // unit_of(self._size)] *= _WAIT_KEPT

    def draw(self, values: float, rng: np.random.Generator) -> bytes:
        """Draw a part of about so many values: the units that differ most and waited longest."""
        starts = np.arange(0, len(self.of_blocks), unit_of(self._size) // BLOCK)
        self._waited += 1
        priority = self._waited * rng.uniform(1, 1.1, len(starts))
        if rng.random() >= _FAIR_DRAWS:
            squares = np.square(np.add.reduceat(self.of_blocks, starts), dtype=float)
            priority *= squares + squares.mean() / 20
        count = max(int(values / self._size * len(starts) + rng.random()), 1)
        units = np.argsort(-priority)[:count]
        self._waited[units] *= _WAIT_KEPT
        return bitmap_of(self._size, units)


def _hadamard(blocks: Array, arrays: Arrays) -> Array:
    matrix = arrays.constant(_HADAMARD)
    turned = arrays.matmul(arrays.matmul(matrix, blocks.reshape(-1, 16, 16)), matrix)
    return turned.reshape(-1, BLOCK)


def _code(ranges: Array, arrays: Arrays) -> Array:
    return arrays.xp.searchsorted(arrays.constant(_RANGES), ranges * 0.999).clip(1, 255)


def _scales(reply: Blocks) -> Blocks:
    return (reply["z"].astype(np.uint32) << 16).view(np.float32)


def _checksum(places: Array, arrays: Arrays) -> Array:
    """The upper half of a sum of products, which wrap around in 32 bits."""
    total = (places * arrays.constant(_FACTORS)).sum(axis=1, dtype=arrays.xp.int32)
    return total >> 16 & 0xFFFF
