"""A sketch of the levels of a column, by which two sites learn whether they have the same ones.

It is a SimHash (Charikar, "Similarity Estimation Techniques from Rounding Algorithms", STOC 2002):
each bit is the majority of that bit in the hashes of all levels. Sets without a common level agree
in half of the bits. One level among a hundred moves few bits, so a sketch does not show whether a
site has a certain level; that is no privacy guarantee.
"""

from __future__ import annotations

from hashlib import blake2b

import numpy as np

from p2pfl.products.tables.columns.table import Categories

BYTES = 32
_LEVELS_MIN = 100
_DIFFERING_BITS_MAX = 100
"""Of 256. Unrelated sets differ in 128 ± 8 bits, and come this near in 3 of 10,000 cases. Two sets
of one size do so on average if they share a third of their levels."""


def sketch_of(column: Categories) -> str | None:
    """The sketch in hexadecimal digits; None if the levels are too few to hide each other."""
    if len(column.levels) < _LEVELS_MIN or column.is_personal:
        return None
    hashes = b"".join(
        blake2b(key.encode(errors="replace"), digest_size=BYTES).digest() for key in column.keys
    )
    bits = np.unpackbits(np.frombuffer(hashes, np.uint8)).reshape(len(column.levels), -1)
    return np.packbits(bits.mean(axis=0) > 0.5).tobytes().hex()


def are_alike(first: str | None, second: str | None) -> bool:
    """Whether two sketches exist, and show that their columns have many levels in common."""
    if first is None or second is None:
        return False
    return (int(first, 16) ^ int(second, 16)).bit_count() <= _DIFFERING_BITS_MAX
