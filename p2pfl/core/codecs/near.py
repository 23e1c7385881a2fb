"""The `near` codec: 4 bits of a value in the request, 1.6 bits of the flow in the reply.

Two models of one swarm are near each other. So the initiator sends only a value's place on a grid
modulo 16, and the responder takes the nearest such place to its own value (Moniqua: Lu and De Sa,
arXiv:2002.11787). A checksum tells whether a block was within that range; if not, it does not flow.
The flow is rounded to -z, 0 or z, and both ends apply exactly that. What it misses is still there
as a difference next time, so no error is stored. Blocks are rotated first, by signs and a
Hadamard matrix, so that no value sticks out. Each request draws its signs anew: in a fixed basis,
flows would remove all of a difference but its largest values.
"""

from __future__ import annotations

from functools import reduce
from hashlib import shake_128
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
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
_FACTORS = np.frombuffer(shake_128(b"p2pfl near").digest(4 * BLOCK), "<u4") | np.uint32(1)
_SIGNS = sliding_window_view(np.where(np.tile(_FACTORS, 2) & 2, 1, -1).astype(np.float32), BLOCK)
_HADAMARD = (reduce(np.kron, [np.array([[1, 1], [1, -1]])] * 4) / 4).astype(np.float32)
_POWERS = 3 ** np.arange(5, dtype=np.uint8)
_TRITS = np.array([0, 1, -1], np.float32)[np.arange(256)[:, None] // _POWERS % 3]


def rotated(values: Vector, basis: int | Blocks) -> Blocks:
    """(n,) values as (blocks, 256) in the rotated basis; the last block is padded with zeros."""
    padded = np.concatenate([values, np.zeros(-values.size % BLOCK, np.float32)])
    return _hadamard(padded.reshape(-1, BLOCK) * _SIGNS[basis])


def encode_request(values: Vector, ranges: Vector, rng: np.random.Generator, out: Blocks) -> None:
    """Encode (n,) values into `REQUEST` blocks, for differences within their (blocks,) ranges."""
    out["basis"] = basis = int(rng.integers(256))
    with np.errstate(all="ignore"):
        ours = rotated(values, basis)
        # float32 cannot resolve a finer grid
        out["range"] = _code(np.maximum(ranges, np.abs(ours).max(axis=1) * 2.0**-16))
        places = np.rint(ours / _steps(out)).astype(np.int32)
    out["check"] = _checksum(places)
    out["low"] = places[:, ::2] & 15 | (places[:, 1::2] & 15) << 4


def differences(request: Blocks, values: Vector) -> tuple[Blocks, NDArray[np.bool_]]:
    """The sender's rotated values minus ours, and which blocks were in range; others are zero."""
    low = np.stack([request["low"] & 15, request["low"] >> 4], axis=2).reshape(-1, BLOCK)
    with np.errstate(all="ignore"):
        ours = rotated(values, request["basis"]) / _steps(request)
        places = np.rint((ours - low) / 16) * 16 + low
        is_near = _checksum(places.astype(np.int32)) == request["check"]
        is_near &= np.abs(ours).max(axis=1) < 2**22
        return np.where(is_near[:, None], (places - ours) * _steps(request), 0), is_near


def encode_reply(request: Blocks, values: Vector, weight: float, out: Blocks) -> NDArray[np.bool_]:
    """Encode weight x (the sender's values - our (n,) values) into `REPLY` blocks.

    Returns:
        Which blocks were in range.
    """
    found, is_near = differences(request, values)
    sizes, power = np.abs(found), np.square(found).mean(axis=1, keepdims=True)
    is_sent = sizes > _THRESHOLD * np.sqrt(power)
    z = (sizes * is_sent).sum(axis=1) / np.maximum(is_sent.sum(axis=1), 1)  # least squares
    # the share that is not the request's rounding error; else a wide range would add noise
    signal = 1 - np.square(_steps(request)) / 12 / np.maximum(power.astype(float), 1e-60)
    out["z"] = (weight * z * signal[:, 0].clip(0)).astype(np.float32).view(np.uint32) >> 16
    trits = np.zeros((len(found), 260), np.uint8)
    trits[:, :BLOCK] = is_sent.view(np.uint8) << (found < 0)
    out["basis"] = request["basis"]
    out["trits"] = trits.reshape(-1, 52, 5) @ _POWERS
    out["range"] = _code(np.where(is_near, sizes.max(axis=1), GROWTH * _RANGES[request["range"]]))
    return is_near


def decode_reply(data: NDArray[np.uint8], size: int) -> Vector:
    """The (size,) flow of a reply's bytes; the same bits on every device, as the sums are exact."""
    blocks = data.view(REPLY)
    trits = _TRITS[blocks["trits"]].reshape(len(blocks), -1)[:, :BLOCK]
    flow: Vector = _hadamard(trits) * _SIGNS[blocks["basis"]] * _scales(blocks)[:, None]
    return flow.ravel()[:size]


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


def _hadamard(blocks: Blocks) -> Blocks:
    return np.reshape(_HADAMARD @ blocks.reshape(-1, 16, 16) @ _HADAMARD, (-1, BLOCK))


def _code(ranges: Blocks) -> Blocks:
    return np.searchsorted(_RANGES, ranges * 0.999).clip(1, 255)


def _steps(request: Blocks) -> Blocks:
    return np.divide(_RANGES[request["range"], None], np.float32(STEPS_PER_RANGE))


def _scales(reply: Blocks) -> Blocks:
    return (reply["z"].astype(np.uint32) << 16).view(np.float32)


def _checksum(places: Blocks) -> Blocks:
    return (places.view(np.uint32) * _FACTORS).sum(axis=1, dtype=np.uint32) >> 16  # type: ignore[no-any-return]
