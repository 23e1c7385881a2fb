"""A digest of a task's data, by which a site notices that they have changed between two runs.

It could confirm a guess of the data, so it never leaves the site.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pfl.core.parameters import chunks
from p2pfl.learning.data.data import Data

_CHUNK_VALUES = 1 << 18


def digest_of(data: Data) -> str:
    """Return that of inputs and targets, whatever the order of rows; empty unless in memory."""
    arrays, rows = (data, slice(None)) if isinstance(data, tuple) else data.in_memory()
    if not arrays or any(one.dtype.hasobject for one in arrays):
        return ""
    hashes = np.sum([_row_hashes(one, place) for place, one in enumerate(arrays)], axis=0)
    return blake3(np.sort(hashes[rows]).astype("<u8").tobytes()).hexdigest()


def _row_hashes(array: NDArray[Any], place: int) -> NDArray[np.uint64]:
    """(n,) multilinear hashes; every start pays for them, so there is no call for each row."""
    word = np.dtype("<u1" if array[:1].nbytes % 4 else "<u4")
    words = array[:1].nbytes // word.itemsize
    keys = np.frombuffer(blake3(str(place).encode()).digest(8 * words), "<u8")
    hashes = np.empty(len(array), np.uint64)
    for at in chunks(len(array), _CHUNK_VALUES // (words + 1) + 1):
        part = array[at]
        hashes[at] = np.frombuffer(part.tobytes(), word).reshape(len(part), words) @ keys
    return hashes
