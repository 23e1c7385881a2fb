"""A task's data: arrays and tables in memory, or a torch loader (`loader.py`)."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pfl.core.parameters import chunks
from p2pfl.core.parameters.parameters import joined
from p2pfl.core.results.experiment import SPLIT_SAMPLE, Split
from p2pfl.errors import TaskError
from p2pfl.learning.validation import Arrays, checked_data, describe

if TYPE_CHECKING:
    from p2pfl.learning.data.loader import Loader
    from p2pfl.learning.partition import Partition, Shard

type Data = "Arrays | Loader"

NO_SAMPLES: Arrays = np.zeros(0, np.float32), np.zeros(0, np.int64)
_CHUNK_VALUES = 1 << 18
_RANKS, _RANKED_COLUMNS = 64, 32
_RANKED_MIN = 4
"""With fewer columns that vary, the ranks of two tables might be equal by chance."""


@dataclass(frozen=True, slots=True)
class Schema:
    """The names of classes and of a table's columns, in their order; empty where unknown."""

    classes: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()

    @classmethod
    def of(cls, given: Any, classes: Iterable[Any] | None) -> Schema:
        """Read the names from what `train_data()` gave, unless `classes` are stated."""
        columns: Iterable[Any] = ()
        if is_pair(given):
            columns = getattr(given[0], "columns", ())
            if classes is None and _is_text(given[1]):
                classes = sorted({name for name in given[1] if isinstance(name, str)})
        elif classes is None:
            while hasattr(given, "dataset"):  # a DataLoader or a Subset
                given = given.dataset
            classes = getattr(given, "classes", None)
        names = classes if isinstance(classes, Iterable) else ()
        return cls(tuple(map(str, names)), tuple(map(str, columns)))

    def check(self, other: Schema, given: Any, where: str) -> None:
        """Check that further data, with the schema `other`, mean the same by their numbers.

        Raises:
            TaskError: they have other columns, or number their classes differently.
        """
        has_names = is_pair(given) and _is_text(given[1])
        for key in ("columns",) if has_names else ("columns", "classes"):
            ours, theirs = (", ".join(getattr(schema, key)) for schema in (self, other))
            if ours and theirs and ours != theirs:
                raise TaskError(f"{where} has the {key} '{theirs}', expected '{ours}'")

    def facts(self, preprocessing: Any = None) -> dict[str, str]:
        """These names and a description of the preprocessing, as the facts of a `Layout`.

        Raises:
            TaskError: `preprocessing` is neither text nor plain values and arrays.
        """

        def plain(value: Any) -> Any:
            if not hasattr(value, "tolist"):
                raise TaskError(
                    f"preprocessing holds {describe(value)}, expected text, numbers or arrays"
                )
            return value.tolist()

        if not isinstance(preprocessing, str | None):
            preprocessing = json.dumps(preprocessing, sort_keys=True, default=plain)
        facts = {"classes": joined(self.classes), "columns": joined(self.columns)}
        facts["preprocessing"] = preprocessing or ""
        return {key: text for key, text in facts.items() if text}


def as_data(given: Any, again: Callable[[], Any], schema: Schema, where: str) -> Data:
    """Validate what a task's data function gave.

    Args:
        given: (x, y), or anything that `Loader` takes.
        again: the function, which is called anew when a generator is exhausted.
        schema: numbers the classes, if y holds their names.
        where: names the function in errors.

    Raises:
        TaskError: the data cannot be used.
    """
    if is_pair(given):
        x, y = given
        return checked_data(x, _numbered(y, schema.classes, where) if _is_text(y) else y, where)
    is_source = isinstance(given, Iterable) or hasattr(given, "__getitem__")
    if not is_source or isinstance(given, str) or _is_array(given) or "torch" not in sys.modules:
        raise TaskError(
            f"{where} gives {describe(given)}, expected (x, y) or, for a torch model, a Dataset, "
            "a DataLoader or an iterable of batches"
        )
    from p2pfl.learning.data.loader import Loader

    return Loader(given, again, where)


def _is_array(value: Any) -> bool:
    return hasattr(value, "__array__")


def is_pair(given: Any) -> bool:
    """Whether this is (x, y), and not two batches or a dict of inputs with their targets."""
    if not isinstance(given, tuple | list) or len(given) != 2 or isinstance(given[0], Mapping):
        return False
    first = given[0]
    is_batch = isinstance(first, tuple | list) and bool(first) and _is_array(first[0])
    return isinstance(given, tuple) or not is_batch


def _is_text(y: Any) -> bool:
    is_column = isinstance(y, list | tuple) or getattr(y, "ndim", 0) == 1
    return is_column and isinstance(next(iter(y), None), str)


def _numbered(names: Iterable[Any], classes: Sequence[str], where: str) -> NDArray[np.int64]:
    numbers = {name: number for number, name in enumerate(classes)}
    try:
        return np.array([numbers[name] for name in names], np.int64)
    except KeyError as error:
        raise TaskError(
            f"{where}: y has the class '{error.args[0]}', expected one of {', '.join(classes)}; "
            "list all of them in the task: classes = [...]"
        ) from None


def as_arrays(data: Data, purpose: str) -> Arrays:
    """Return the data as (x, y).

    Raises:
        TaskError: they are a loader, which does not serve this purpose.
    """
    if not isinstance(data, tuple):
        raise TaskError(f"{data.where} gives {data.kind}, expected (x, y) for {purpose}")
    return data


def count(data: Data) -> int:
    """The number of samples; 0 for a stream of unknown length."""
    return len(data[1]) if isinstance(data, tuple) else data.samples


def is_empty(data: Data) -> bool:
    """Whether these data stand for samples that have yet to arrive."""
    return isinstance(data, tuple) and not len(data[1])


def as_empty(given: Any) -> Arrays | None:
    """Return arrays without rows if a data function gave no samples, in any form; else None."""
    source = getattr(given, "dataset", given) if hasattr(given, "batch_sampler") else given
    parts = source if is_pair(source) else [source]
    if isinstance(source, Mapping):
        parts = source.values()
    try:
        if any(len(part) for part in parts):
            return None
    except TypeError, NotImplementedError:  # a stream has no length
        return None
    row = getattr(given[0], "shape", (0,))[1:] if is_pair(given) else ()
    return np.zeros((0, *row), np.float32), NO_SAMPLES[1]


def subset(data: Data, rows: NDArray[np.intp]) -> Data:
    """The samples with these indices, (m,)."""
    return (data[0][rows], data[1][rows]) if isinstance(data, tuple) else data.subset(rows)


def labels(data: Data, partition: Partition) -> NDArray[Any]:
    """The (n, ...) targets that a partition splits by.

    Raises:
        TaskError: the data are a stream, which cannot be split.
    """
    from p2pfl.learning.partition import RULES  # only a node with a shard needs it

    return data[1] if isinstance(data, tuple) else data.labels(RULES[partition.rule].by_class)


def shard_of(data: Data, shard: Shard | None, owners: NDArray[Any] | None = None) -> Data:
    """One node's part of the data; all of them if `shard` is None.

    Raises:
        TaskError: they cannot be split by this rule.
    """
    if shard is None:
        return data
    from p2pfl.learning.partition import shards, shifted

    parts = shards(labels(data, shard.partition), shard.count, shard.partition, shard.seed, owners)
    mine = subset(data, parts[shard.index])
    if shard.partition.rule != "shift":
        return mine
    x, y = as_arrays(mine, "partition 'shift'")
    return shifted(x, shard), y


def fingerprints(data: Data) -> NDArray[np.uint64]:
    """(n,) a hash of each sample's input; 0 for all of a loader, whose samples may vary."""
    if not isinstance(data, tuple):
        return np.zeros(data.samples, np.uint64)
    return np.frombuffer(b"".join(blake3(x.tobytes()).digest(8) for x in data[0]), "<u8")


def digest_of(data: Data) -> str:
    """A hash of inputs and targets, whatever the order of rows; empty unless in memory."""
    hashes = sorted_hashes(data)
    return blake3(hashes.astype("<u8").tobytes()).hexdigest() if hashes.size else ""


def _in_memory(data: Data) -> tuple[Sequence[NDArray[Any]], NDArray[np.intp] | slice]:
    """Return the arrays that hold the samples, and their rows in these; none if there are none."""
    arrays, rows = (data, slice(None)) if isinstance(data, tuple) else data.in_memory()
    return () if is_empty(data) or any(one.dtype.hasobject for one in arrays) else arrays, rows


def sorted_hashes(data: Data) -> NDArray[np.uint64]:
    """Return `hashes_of` the data in ascending order."""
    return np.sort(hashes_of(data))


def hashes_of(data: Data) -> NDArray[np.uint64]:
    """Return one for each row, of its inputs and targets; none unless the data are in memory."""
    arrays, rows = _in_memory(data)
    if not arrays:
        return np.empty(0, np.uint64)
    hashes = np.sum([row_hashes(one, place) for place, one in enumerate(arrays)], axis=0)
    return np.asarray(hashes[rows])


def split_of(train: Data, test: Data) -> Split | None:
    """Describe how a table is split; None unless both parts are in memory."""
    held_out = sorted_hashes(test)
    if not (held_out.size and (trained := sorted_hashes(train)).size):
        return None
    ranked = None
    if (ranks := _ranks(train, test)) is not None:
        hashes = row_hashes(ranks, 0)
        ranked = _split(hashes[: trained.size], hashes[trained.size :])
    return _split(trained, held_out, ranked)


def _split(
    trained: NDArray[np.uint64], held_out: NDArray[np.uint64], ranked: Split | None = None
) -> Split:
    table = blake3(np.sort(np.concatenate([trained, held_out])).astype("<u8").tobytes())
    return Split(table.hexdigest(8), tuple(np.unique(held_out)[:SPLIT_SAMPLE].tolist()), ranked)


def _ranks(*parts: Data) -> NDArray[np.uint8] | None:
    """Return (n, k) ranks of some columns among all parts; so coarse that rounding leaves them."""
    tables = []
    for arrays, rows in map(_in_memory, parts):
        flat = (one.reshape(len(one), -1) for one in arrays if one.dtype.kind in "biuf")
        tables.append([c for one in flat for c in one[:, :: _stride(one)][rows].T])
    if len(set(map(len, tables))) > 1:
        return None
    ranks = []
    for pieces in zip(*tables, strict=True):
        column = np.concatenate(pieces)
        bounds = np.sort(column)[np.arange(1, _RANKS) * column.size // _RANKS]
        if column.min() < column.max():
            below, up_to = bounds.searchsorted(column), bounds.searchsorted(column, "right")
            ranks.append((below + up_to).astype(np.uint8))
    return np.stack(ranks, 1) if len(ranks) >= _RANKED_MIN else None


def _stride(table: NDArray[Any]) -> int:
    return int(table.shape[1]) // _RANKED_COLUMNS + 1


def row_hashes(array: NDArray[Any], place: int) -> NDArray[np.uint64]:
    """(n,) multilinear hashes; every start pays for them, so there is no call for each row."""
    word = np.dtype("<u1" if array[:1].nbytes % 4 else "<u4")
    words = array[:1].nbytes // word.itemsize
    keys = np.frombuffer(blake3(str(place).encode()).digest(8 * words), "<u8")
    hashes = np.empty(len(array), np.uint64)
    for at in chunks(len(array), _CHUNK_VALUES // (words + 1) + 1):
        part = array[at]
        hashes[at] = np.frombuffer(part.tobytes(), word).reshape(len(part), words) @ keys
    return hashes


def inputs_of(data: Data) -> NDArray[Any]:
    """The (n, ...) first inputs of all samples."""
    return data[0] if isinstance(data, tuple) else data.inputs()
