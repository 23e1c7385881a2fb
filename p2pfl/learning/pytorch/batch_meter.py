"""Infers the statistics of BatchNorm's batches from how its running statistics move.

It only reads buffers, so the layers stay as the script has made them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.pytorch.bus import download
from p2pfl.learning.pytorch.norms import STATISTICS

_Array = NDArray[np.float64]


class BatchMeter:
    """Between `start` and `stop`, only batches should change the layers' running statistics."""

    def __init__(self, layers: Sequence[Any]) -> None:
        self._layers = layers
        # a lazy layer may not know its `num_features`
        self.channels = [len(one.running_mean) for one in layers]
        self._sums: _Array = np.zeros((3, sum(self.channels)))
        self._at_start: tuple[_Array, _Array] | None = None

    def start(self) -> None:
        """Begin to measure, or go on."""
        self._at_start = self._at_start or self._read()

    def stop(self) -> None:
        """Add the batches since `start` to the sums."""
        if self._at_start is None:
            return
        (before, counted), (now, count) = self._at_start, self._read()
        self._at_start, batches = None, count - counted
        momentum = np.array([one.momentum for one in self._layers], float).repeat(self.channels)
        with np.errstate(all="ignore"):  # the training may have diverged
            # the weight that the earlier values still have; a momentum of None averages all batches
            left = np.where(np.isnan(momentum), counted / count, (1 - momentum) ** batches)
            found = np.where(left < 1, (now - left * before) / (1 - left), now)
            batches = np.maximum(batches, (now != before).any(0))  # a subclass may not count them
            self._sums += [*(batches * found), batches]

    def take(self) -> _Array:
        """Stop, and return the sums of the batches' means and variances, and their number."""
        self.stop()
        sums, self._sums = self._sums, np.zeros_like(self._sums)
        return sums

    @contextmanager
    def confined(self) -> Iterator[None]:
        """If started, measure only this block; a task's module holds other models outside it."""
        self._at_start = self._at_start and self._read()
        try:
            yield
        finally:
            self.stop()

    def _read(self) -> tuple[_Array, _Array]:
        """Return the running means and variances, (2, channels), and each channel's batches."""
        buffers = [getattr(one, name) for name in STATISTICS for one in self._layers]
        values = np.concatenate(download([one.detach().float() for one in buffers]), dtype=float)
        counters = [one.num_batches_tracked for one in self._layers]
        known = iter(download([one for one in counters if one is not None]))
        counts = [0 if one is None else next(known).item() for one in counters]
        return values.reshape(2, -1), np.repeat(counts, self.channels)
