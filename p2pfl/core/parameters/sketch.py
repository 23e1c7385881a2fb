"""Count sketch: a shared random projection that estimates distances between models.

    bucket b of S(x) = sum of sign(c) x[c] over the coordinates c with c mod 32 = b

The signs are coin flips from a generator that is seeded by the swarm and the layout, so all nodes
of a swarm make the same. S is linear and keeps lengths: E|S(x) - S(y)|^2 = |x - y|^2, with a
relative standard deviation of about sqrt(2/32) = 25 %, and less where several differences are
averaged. It is the count sketch of Charikar, Chen & Farach-Colton (ICALP 2002) with a fixed bucket
for each coordinate: the signs alone make it unbiased, and neighbouring coordinates never share a
bucket. That lengths survive random projections: Johnson & Lindenstrauss 1984; Achlioptas, JCSS
66(4), 2003.

The signs are identical on every device and numpy version, because they are the raw output of PCG64,
whose stream numpy guarantees. A sketch takes one chunked pass over x, stores no signs and sums in
float64.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters.parameters import Vector, chunks

BUCKETS = 32

_SIGN_BIT = np.uint32(1 << 31)
_SHIFTS = np.arange(BUCKETS - 1, -1, -1, dtype=np.uint32)
"""Bit b of a word is the sign of the coordinate in bucket b."""


def sketch_seed(swarm: str, layout: str) -> int:
    """Return the seed shared by all nodes with this swarm name and model layout."""
    text = f"p2pfl-sketch-1\n{layout}\n{swarm}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:16], "big")


def add_sketch(x: Vector, seed: int, out: NDArray[np.float64]) -> Iterator[None]:
    """Add S(x) to `out`, yielding after each chunk so that the caller can do other work.

    Args:
        x: (d,) float32, contiguous; not modified.
        seed: must be equal for sketches that are compared.
        out: (BUCKETS,) float64.
    """
    flips = np.random.PCG64(seed)
    for at in chunks(x.size):
        chunk = x[at]
        if chunk.size % BUCKETS:  # the last one only
            chunk = np.pad(chunk, (0, -chunk.size % BUCKETS))
        rows = chunk.view(np.uint32).reshape(-1, BUCKETS)
        words = flips.random_raw((len(rows) + 1) // 2).astype("<u8", copy=False).view("<u4")
        signs = words[: len(rows), None].astype(np.uint32, copy=False) << _SHIFTS
        signs &= _SIGN_BIT
        signs ^= rows
        out += signs.view(np.float32).sum(axis=0, dtype=np.float64)
        yield
