"""Gives pages of memory back to the system; no value changes by that."""

from __future__ import annotations

import ctypes
import mmap
import sys
from collections.abc import Iterator
from typing import Any

from numpy.typing import NDArray

_PIECE_BYTES = 1 << 20


def trim_heap() -> None:
    """Return what glibc keeps of freed tensors, which a vector of the whole model cannot reuse."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


def page_out(array: object) -> None:
    """Leave an array to its `ScratchMap`, if it has one, until it is next used."""
    owner: Any = array
    while getattr(owner, "base", None) is not None:
        owner = owner.base
    if sys.platform == "linux" and isinstance(owner := getattr(owner, "obj", owner), ScratchMap):
        owner.madvise(mmap.MADV_DONTNEED)


def pieces(array: NDArray[Any]) -> Iterator[memoryview]:
    """Yield the bytes of a contiguous array; one in a file is never in memory as a whole."""
    data = array.data.cast("B")
    for start in range(0, len(data), _PIECE_BYTES):
        yield data[start : start + _PIECE_BYTES]
        page_out(array)


class ScratchMap(mmap.mmap):
    """A shared mapping of a file. A user's array may have a private one, which must stay."""
