"""Hashes the rows of a script's loader, so that a restart can tell them from another fold's.

It reads what the data set holds, such as tensors, paths or indices, and never asks it for a sample,
since that may read files or draw random numbers. A stream therefore has no known rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sized
from contextlib import suppress
from hashlib import blake2b
from os import PathLike
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.results.experiment import Rows
from p2pfl.learning.data.data import row_hashes

type Hashes = NDArray[np.uint64]

_SAMPLE = 256
"""Of a loader that has grown, a missing fiftieth of the rows is found in 99 of 100 cases."""
_DEPTH, _WIDTH = 4, 32
"""How far nested containers are searched, and how many items of each."""


class LoaderRows:
    """The rows of a loader, a data set or a list of batches.

    Attributes:
        rows: None if nothing can be known of them.
    """

    def __init__(self, loader: Any) -> None:
        loader = getattr(loader, "iterable", loader)  # inside a progress bar of tqdm
        source = getattr(loader, "dataset", loader)
        hashes = None if isinstance(source, range) else _hashes_of(source, _DEPTH)
        sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
        chosen = getattr(sampler, "indices", sampler)
        if hashes is not None and (isinstance(chosen, list | range) or hasattr(chosen, "shape")):
            hashes = _at(hashes, chosen)
        self.rows: Rows | None = None
        self._short = np.empty(0, np.uint64)
        if hashes is not None:
            self._short = np.unique(hashes >> np.uint64(32))
            sample = tuple(self._short[:_SAMPLE].tolist())
            self.rows = Rows(hashes.size, int(hashes.sum()), sample)

    def include(self, earlier: Rows) -> bool:
        """Whether these are the same rows, or have grown from them."""
        if self.rows is None or self.rows.count <= earlier.count:
            return self.rows == earlier
        return bool(np.isin(np.array(earlier.sample, np.uint64), self._short).all())


def _hashes_of(dataset: Any, depth: int) -> Hashes | None:
    """Return (n,) hashes, or None if the data set holds nothing for each row."""
    try:
        count = len(dataset)
    except TypeError, NotImplementedError:
        return None
    if not (count and depth):
        return None
    inner, indices = getattr(dataset, "dataset", None), getattr(dataset, "indices", None)
    if isinstance(inner, Sized) and isinstance(indices, Sized) and len(indices) == count:
        whole = _hashes_of(inner, depth)  # a Subset
        return _at(
            _mixed(np.arange(len(inner), dtype=np.uint64)) if whole is None else whole, indices
        )
    if hasattr(dataset, "cumulative_sizes"):  # a ConcatDataset
        parts = [_hashes_of(one, depth) for one in dataset.datasets]
        known = [one for one in parts if one is not None]
        return np.concatenate(known) if known else None
    if isinstance(fingerprint := getattr(dataset, "_fingerprint", None), str):  # of Hugging Face
        return np.full(count, _hash(fingerprint), np.uint64)
    is_plain = isinstance(dataset, list | tuple) or hasattr(dataset, "__array__")
    held = [dataset] if is_plain else getattr(dataset, "__dict__", {}).values()
    columns = [column for one in held for column in _columns(one, count, depth)]
    if not columns:
        return None
    return np.sum([_mixed(one + np.uint64(at)) for at, one in enumerate(columns)], 0, np.uint64)


def _at(hashes: Hashes, indices: Any) -> Hashes | None:
    with suppress(TypeError, ValueError, IndexError, RuntimeError):  # they need not be numbers
        return hashes[np.asarray(indices, np.intp)].ravel()
    return None


def _columns(value: Any, count: int, depth: int) -> Iterator[Hashes]:
    """Yield the hashes of everything in a value that has one item for each row."""
    if not depth or isinstance(value, str | bytes | np.memmap):
        return
    if hasattr(value, "__array__") and getattr(value, "shape", None) is not None:
        if tuple(value.shape[:1]) == (count,) and (array := _array(value)) is not None:
            is_plain = array.size and not array.dtype.hasobject and array.dtype.kind not in "SU"
            yield row_hashes(array, 0) if is_plain else _item_hashes(array.tolist())
    elif isinstance(value, list | tuple) and len(value) == count:
        yield _item_hashes(value)
    elif isinstance(value, list | tuple | Mapping):
        items = value.values() if isinstance(value, Mapping) else value
        for item in items if len(value) <= _WIDTH else ():
            yield from _columns(item, count, depth - 1)
    elif hasattr(value, "__getitem__"):  # a data set inside one that transforms its samples
        inner = _hashes_of(value, depth - 1)
        if inner is not None and inner.size == count:
            yield inner


def _array(value: Any) -> NDArray[Any] | None:
    """Return a tensor or a table as an array; None if it has no such form."""
    if type(value).__module__.startswith("h5py"):  # it would be read from the disk
        return None
    with suppress(TypeError, ValueError, RuntimeError):
        if str(getattr(value, "dtype", "")) == "torch.bfloat16":  # numpy has no such type
            value = value.float()
        return value.numpy(force=True) if hasattr(value, "detach") else np.asarray(value)
    return None


def _item_hashes(items: Any) -> Hashes:
    return np.fromiter(map(_hash, items), np.uint64, len(items))


def _hash(item: Any) -> int:
    return int.from_bytes(blake2b(_bytes(item, _DEPTH), digest_size=8).digest())


def _bytes(item: Any, depth: int) -> bytes:
    """Return the content of a sample, without whatever may differ between two processes."""
    if isinstance(item, str | bytes | int | float | PathLike):
        return repr(item).encode(errors="replace")
    if depth and isinstance(item, list | tuple | Mapping):
        parts = list(item.values() if isinstance(item, Mapping) else item)
        return b",".join(_bytes(one, depth - 1) for one in parts[:: len(parts) // _WIDTH + 1])
    array = _array(item) if hasattr(item, "__array__") and hasattr(item, "shape") else None
    return b"" if array is None or array.dtype.hasobject else array.tobytes()


def _mixed(hashes: Hashes) -> Hashes:
    """Spread the bits as SplitMix64 does, or the sum of the hashes would be that of the values."""
    for shift, factor in (30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1):
        hashes = (hashes ^ (hashes >> np.uint64(shift))) * np.uint64(factor)
    return hashes
