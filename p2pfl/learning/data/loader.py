"""Batches for a torch model, from arrays, a `Dataset`, a `DataLoader` or any iterable.

A batch is a tensor, or tuples, lists and dicts of them, with the samples along the first dimension.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

from p2pfl.core.parameters import chunks
from p2pfl.errors import NoSamplesError, TaskError
from p2pfl.learning.data.batches import Batches
from p2pfl.learning.validation import describe

TARGET_KEYS = ("labels", "label", "targets", "target", "y")
"""Where a dict batch has its targets."""
_SEQUENCES = tuple, list


class Loader:
    """A source of batches.

    Args:
        source: a tuple or dict of arrays, or a `Dataset`, from which batches are drawn here; or a
            `DataLoader`, list, generator or other iterable, whose batches are taken as they are.
        again: returns the source anew, for the next epoch of a generator.
        where: names the source in errors.

    Attributes:
        kind: the type of the source, for messages.
        samples: how many there are; 0 for a stream.

    Raises:
        TaskError: there are no samples, or arrays of unequal length.
    """

    def __init__(self, source: Any, again: Callable[[], Any], where: str) -> None:
        self.where, self.kind = where, describe(source)
        self._source, self._again = source, again
        self._arrays: Any = None
        self._dataset: Any = None
        dataset: Any = source.dataset if isinstance(source, DataLoader) else source
        if isinstance(source, tuple | Mapping):
            self._arrays = map_tensors(lambda tensor: tensor, _lists_as_arrays(source))
            lengths = [len(tensor) for tensor in tensors_of(self._arrays)]
            if not lengths:
                raise TaskError(f"{where} gives {self.kind}, expected (x, y) or a dict of arrays")
            if len(set(lengths)) != 1:
                raise TaskError(f"{where} gives arrays of {lengths} rows, expected equally many")
            self.samples = lengths[0]
        elif isinstance(source, list) or not _is_indexed(dataset):
            self.samples = 0
            return
        else:
            self._dataset, self.samples = dataset, len(dataset)
            sampler = getattr(source, "sampler", None)
            chosen: Any = getattr(sampler, "indices", sampler)
            if hasattr(chosen, "__getitem__"):
                self._dataset, self.samples = Subset(dataset, chosen), len(chosen)
        if not self.samples:
            raise TaskError(f"{where} gives {self.kind} without samples")

    @property
    def makes_batches(self) -> bool:
        """Whether the source decides which samples form a batch."""
        return not self.samples or isinstance(self._source, DataLoader)

    @property
    def is_stream(self) -> bool:
        """Whether the source makes batches as it goes, and so may have to wait for one."""
        return not (self.samples or isinstance(self._source, list))

    @property
    def is_arrays(self) -> bool:
        """Whether all samples are in memory, with equal shapes."""
        return self._arrays is not None

    @property
    def has_sampler(self) -> bool:
        """Whether a `DataLoader` does more than go through its samples, shuffled or not."""
        source, plain = self._source, (RandomSampler, SequentialSampler)
        is_loader = isinstance(source, DataLoader)
        return is_loader and (source.batch_size is None or type(source.sampler) not in plain)

    def batch_size(self, default: int) -> int:
        """The samples in a batch: as many as a `DataLoader` says, else the default."""
        own = self._source.batch_size if isinstance(self._source, DataLoader) else None
        return own or default

    def batches(self, batch_size: int) -> int:
        """How many batches an `epoch` has; 0 for a stream that does not tell."""
        if not self.makes_batches:
            return -(-self.samples // batch_size)
        source = self._source
        try:
            return len(
                DataLoader(source, batch_size) if isinstance(source, IterableDataset) else source
            )
        except TypeError:
            return 0

    def epoch(self, batch_size: int) -> Iterator[Any]:
        """Yield all batches once; `batch_size` applies unless the source makes its own.

        Raises:
            TaskError: there is none.
        """
        if not self.makes_batches:
            for at in chunks(self.samples, batch_size):
                yield self._batch(np.arange(at.start, at.stop))
            return
        source = self._again() if isinstance(self._source, Iterator) else self._source
        if isinstance(source, IterableDataset):
            source = DataLoader(source, batch_size)
        batch = None
        for batch in source:
            yield batch
        if batch is None:
            raise NoSamplesError(f"{self.where} gives {self.kind} without a batch")

    def training(self, order: Batches) -> Iterator[Any]:
        """Yield the next batch of this `order`, or an epoch if the source makes its own batches."""
        if self.makes_batches:
            yield from self.epoch(order.size)
        else:
            yield self._batch(order.next(1)[0])

    def in_memory(self) -> tuple[list[NDArray[Any]], NDArray[np.intp]]:
        """The arrays that hold the samples, and their rows in these; none if code makes them."""
        dataset, rows = self._dataset, np.arange(self.samples)
        with suppress(TypeError, RuntimeError):  # numpy has neither bfloat16 nor sparse arrays
            while type(dataset) is Subset:
                rows = np.asarray(dataset.indices, np.intp)[rows]
                dataset = dataset.dataset
            held = dataset.tensors if type(dataset) is TensorDataset else self._arrays or ()
            return [tensor.numpy(force=True) for tensor in tensors_of(held)], rows
        return [], rows

    def in_process(self) -> Loader:
        """Turn a `DataLoader`'s workers off: a simulation would have them once for each node."""
        if isinstance(self._source, DataLoader):
            self._source.multiprocessing_context = None
            self._source.num_workers = 0
            self._source.timeout = 0
        return self

    def subset(self, rows: NDArray[np.intp]) -> Loader:
        """The samples with these indices; a `DataLoader` keeps its collation and is shuffled."""
        source = self._source
        part = self._batch(rows) if self._dataset is None else Subset(self._dataset, rows.tolist())
        if isinstance(source, DataLoader):
            if source.batch_size is None:
                raise TaskError(f"{self.where}: a DataLoader without batch_size cannot be split")
            part = DataLoader(
                part,
                source.batch_size,
                sampler=_sampler(source.sampler, rows, self.where),
                collate_fn=source.collate_fn,
                num_workers=source.num_workers,
                worker_init_fn=source.worker_init_fn,
                multiprocessing_context=source.multiprocessing_context,
                prefetch_factor=source.prefetch_factor if source.num_workers else None,
                pin_memory=source.pin_memory,
                timeout=source.timeout,
                persistent_workers=source.persistent_workers and source.num_workers > 0,
                # BatchNorm fails on a single sample that the split leaves over
                drop_last=len(rows) > source.batch_size
                and (source.drop_last or len(rows) % source.batch_size == 1),
            )
        return Loader(part, self._again, self.where)

    def labels(self, are_needed: bool) -> NDArray[Any]:
        """The (n, ...) targets, which may take a pass over the data; zeros if none are needed.

        Raises:
            TaskError: the source is a stream, or has no targets.
        """
        if not self.samples:
            raise TaskError(
                f"{self.where} gives {self.kind}, which cannot be split between nodes; shards and "
                "the simulator need arrays, a Dataset or a DataLoader"
            )
        if not are_needed:
            return np.zeros(self.samples, np.int64)
        if self._dataset is None:
            found = targets_of(self._arrays)
        elif (found := getattr(self._dataset, "targets", None)) is None:
            found = [targets_of(self._dataset[row]) for row in range(self.samples)]
        if found is None or found[0] is None or np.ndim(found[0]):
            raise TaskError(f"{self.where} has not one class per sample; use the partition 'iid'")
        return np.asarray(map_tensors(Tensor.cpu, found))

    def record(self, row: int) -> Any:
        """One sample as a batch of its own; a `DataLoader` lends only its collation."""
        if isinstance(self._source, DataLoader):
            return self._source.collate_fn([self._dataset[int(row)]])
        return self._batch(np.array([row]))

    def records(self, rows: NDArray[np.intp]) -> Any:
        """Several of `record`, stacked: tensors of (n, 1, ...)."""
        return map_tensors(lambda tensor: tensor[:, None], self._batch(rows))

    def inputs(self) -> NDArray[Any]:
        """The first tensor of all samples, (n, ...); (n, 0) if their shapes differ.

        Raises:
            TaskError: the source is a stream.
        """
        each = [tensors_of(self.record(row))[0] for row in range(len(self.labels(False)))]
        is_regular = len({tensor.shape for tensor in each}) == 1
        return torch.cat(each).cpu().numpy() if is_regular else np.empty((len(each), 0))

    def _batch(self, rows: NDArray[np.intp]) -> Any:
        if self._dataset is not None:
            return default_collate([_lists_as_arrays(self._dataset[row]) for row in rows.tolist()])
        index = torch.from_numpy(rows)
        return map_tensors(partial(_rows, index), self._arrays)


# torch 2.6 cannot index these types, so their bits are moved as signed integers
_SIGNED = {torch.uint16: torch.int16, torch.uint32: torch.int32, torch.uint64: torch.int64}


def _rows(index: Tensor, tensor: Tensor) -> Tensor:
    """`tensor[index]`; `index_select` copies whole rows, which is faster."""
    if signed := _SIGNED.get(tensor.dtype):
        return _rows(index, tensor.view(signed)).view(tensor.dtype)
    return tensor.index_select(0, index) if tensor.ndim > 1 and tensor.is_cpu else tensor[index]


def _sampler(whole: Any, rows: NDArray[np.intp], where: str) -> Any:
    """The sampler of a part of a `DataLoader`'s samples."""
    if isinstance(whole, WeightedRandomSampler):
        return WeightedRandomSampler(whole.weights[rows].tolist(), len(rows), whole.replacement)
    if type(whole).__module__ != RandomSampler.__module__ and not hasattr(whole, "__getitem__"):
        raise TaskError(f"{where}: a DataLoader with {describe(whole)} cannot be split")
    return RandomSampler(rows)


def _is_indexed(dataset: Any) -> bool:
    is_sized = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    return is_sized and not isinstance(dataset, IterableDataset)


def _lists_as_arrays(value: Any) -> Any:
    """Convert the lists of numbers in a dict or tuple, as tokenizers return them, and tables."""

    def convert(item: Any) -> Any:
        is_numbers = isinstance(item, list) and item and isinstance(item[0], int | float | list)
        return np.array(item) if is_numbers or hasattr(item, "iloc") else _lists_as_arrays(item)

    if isinstance(value, Mapping):
        return {key: convert(item) for key, item in value.items()}
    return tuple(map(convert, value)) if type(value) is tuple else value


def as_tensor(array: NDArray[Any]) -> Tensor:
    """A tensor over an array's memory, where torch permits it; read-only arrays must stay so."""
    view = np.require(array, requirements="C").view()
    try:
        view.flags.writeable = True
    except ValueError:
        view = view.copy()
    return torch.from_numpy(view)


def map_tensors(function: Callable[[Tensor], Any], batch: Any) -> Any:
    """Apply a function to each tensor of a batch; numeric arrays count as tensors."""
    if type(batch) is tuple:  # the usual batch, for which the checks below are slow
        return tuple([map_tensors(function, item) for item in batch])
    if isinstance(batch, Tensor):
        return function(batch)
    if isinstance(batch, np.ndarray) and batch.dtype.kind in "biuf":
        return function(as_tensor(batch))
    if isinstance(batch, Mapping):
        return {key: map_tensors(function, item) for key, item in batch.items()}
    if isinstance(batch, tuple | list):
        items = [map_tensors(function, item) for item in batch]
        return getattr(batch, "_make", type(batch))(items)
    return batch


def tensors_of(batch: Any) -> list[Tensor]:
    """All tensors of a batch."""
    found: list[Tensor] = []
    map_tensors(found.append, batch)
    return found


def rows_of(batch: Any) -> int:
    """The number of samples in a batch; 1 if its tensors do not tell."""
    return next((len(tensor) for tensor in tensors_of(batch) if tensor.ndim), 1)


def targets_of(batch: Any) -> Any:
    """The last item of a tuple, or a dict's entry under one of `TARGET_KEYS`; else None."""
    if isinstance(batch, _SEQUENCES):
        return batch[-1] if len(batch) > 1 else None
    if isinstance(batch, Mapping):
        return next((batch[key] for key in TARGET_KEYS if key in batch), None)
    return None
