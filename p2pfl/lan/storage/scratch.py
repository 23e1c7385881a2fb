"""Room in files for large models that are written once, such as a seal's candidate.

The files have no name, so they end with the last view of their array, or with the process. Memory
takes their place where the disk is short of room, beyond the budget for its wear, and on systems
other than Linux.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import time
import weakref
from contextlib import suppress
from pathlib import Path

import numpy as np

from p2pfl.core.codecs import Bytes
from p2pfl.ports import Clock, in_memory
from p2pfl.support.pages import ScratchMap

_DAY_S = 86_400.0
_WRITE_BACK_S = 30.0
"""Linux writes a file only after so long, so one that ends sooner costs no wear."""
_FREE_MODELS = 8
"""So much of the disk is left to the checkpoints."""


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

    def __call__(self, nbytes: int) -> Bytes:
        """Return an uninitialised buffer, (nbytes,) uint8."""
        now = self._clock()
        earned = self._bytes_per_day * (now - self._refilled_at) / _DAY_S
        self._bytes_left = min(self._bytes_left + earned, self._bytes_per_day)
        self._refilled_at = now
        if nbytes > self._bytes_left or (mapped := self._map(nbytes)) is None:
            return in_memory(nbytes)
        self._bytes_left -= nbytes
        weakref.finalize(mapped, self._on_end, nbytes, now)
        return np.frombuffer(mapped, np.uint8)

    def _map(self, nbytes: int) -> ScratchMap | None:
        if sys.platform == "linux":
            with suppress(OSError), tempfile.TemporaryFile(dir=self._directory) as file:
                if shutil.disk_usage(self._directory).free >= _FREE_MODELS * nbytes:
                    os.posix_fallocate(file.fileno(), 0, nbytes)  # or a full disk would be SIGBUS
                    return ScratchMap(file.fileno(), nbytes)
        return None

    def _on_end(self, nbytes: int, made_at: float) -> None:
        if self._clock() - made_at < _WRITE_BACK_S:
            self._bytes_left += nbytes
