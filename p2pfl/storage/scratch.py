"""Room in files for large models that are written once, such as a seal's candidate.

The files have no name, so they end with the last view of their array, or with the process. Memory
takes their place where `has_disk` is false, and beyond the budget for the disk's wear. A device
without that memory exceeds the budget and says so, since Linux would otherwise kill the node.
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import numpy as np

from p2pfl.core.codecs import Bytes
from p2pfl.core.results.provenance import DAY_S
from p2pfl.machine import device
from p2pfl.ports import Clock, in_memory
from p2pfl.support.pages import ScratchMap

log = logging.getLogger(__name__)

_FREE_MODELS = 8
"""So much of the disk is left to the checkpoints."""
_SPARE_MODELS = 4
"""So much free memory has room for a copy, beside the gradients and messages that come and go."""


def has_disk(directory: Path, nbytes: int) -> bool:
    """Whether files of this size save memory in a directory, which need not exist yet."""
    with suppress(OSError):
        folder = next(filter(Path.exists, (directory, *directory.absolute().parents)))
        has_room = shutil.disk_usage(folder).free >= _FREE_MODELS * nbytes
        return sys.platform == "linux" and has_room and not device.is_in_memory(folder)
    return False


class ScratchFiles:
    """The `Scratch` of a real node with a large model.

    Args:
        directory: on whose disk the files lie.
        bytes_per_day: that they may write, and may do so at once.
    """

    def __init__(
        self, directory: Path, bytes_per_day: float, clock: Clock = time.monotonic
    ) -> None:
        self._directory = directory
        self._bytes_per_day = bytes_per_day
        self._clock = clock
        self._bytes_left = bytes_per_day
        self._refilled_at = clock()
        self._unwritten_bytes = device.unwritten_bytes()
        self._has_warned = False
        self._had_disk = False

    def __call__(self, nbytes: int) -> Bytes:
        """Return an uninitialised buffer, (nbytes,) uint8."""
        self._refill()
        is_over_budget = nbytes > self._bytes_left
        if is_over_budget and _has_memory(nbytes):
            return in_memory(nbytes)
        mapped = self._map(nbytes)
        if mapped is None and self._had_disk:
            log.warning(
                "the disk of %s has no room for kept models any more, so they take memory beyond "
                "the estimate; free some space there",
                self._directory,
            )
        self._had_disk = mapped is not None
        if mapped is None:
            return in_memory(nbytes)
        if is_over_budget and not self._has_warned:
            self._has_warned = True
            log.warning(
                "memory is short, so kept models go to the disk beyond checkpoint_bytes_per_day, "
                "which wears an SD card; free some memory, or keep none with kept_models_bytes=0"
            )
        self._bytes_left -= nbytes
        return np.frombuffer(mapped, np.uint8)

    def _refill(self) -> None:
        """A file that has ended before the system wrote it has cost no wear.

        Its age does not tell: Linux waits for half a minute only while it has plenty of memory.
        """
        now, unwritten = self._clock(), device.unwritten_bytes()
        earned = self._bytes_per_day * (now - self._refilled_at) / DAY_S
        earned += unwritten - self._unwritten_bytes
        self._bytes_left = min(self._bytes_left + earned, self._bytes_per_day)
        self._refilled_at, self._unwritten_bytes = now, unwritten

    def _map(self, nbytes: int) -> ScratchMap | None:
        if sys.platform == "linux" and has_disk(self._directory, nbytes):
            with suppress(OSError), tempfile.TemporaryFile(dir=self._directory) as file:
                os.posix_fallocate(file.fileno(), 0, nbytes)  # or a full disk would be SIGBUS
                return ScratchMap(file.fileno(), nbytes)
        return None


def _has_memory(nbytes: int) -> bool:
    memory = device.memory()
    return memory is None or memory.free_bytes >= _SPARE_MODELS * nbytes
