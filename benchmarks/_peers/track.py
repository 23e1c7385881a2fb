"""What the processes of one race share: its clock, their counts of steps, and a folder of models.

Nothing here has a lock, since a process may be killed at any moment.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from multiprocessing.sharedctypes import RawArray, RawValue
from pathlib import Path
from typing import Any

import numpy as np
from _peers.cases import Run
from _peers.work import WORKS, Device, pause
from safetensors.numpy import save_file

POLL_S = 0.02
_MARKS = (*range(2, 31, 2), *range(35, 61, 5))
"""In sixtieths of the race."""


def marks(run: Run) -> list[float]:
    """Return the seconds at which a device's model is kept for scoring."""
    whole = {min(math.ceil(run.case.seconds * one / 60), run.case.seconds) for one in _MARKS}
    return [] if run.case.is_exported else sorted(whole)


def model_file(folder: Path, seconds: float, holder: int) -> Path:
    return folder / f"{seconds:09.3f}-{holder}.safetensors"


class Track:
    """Make it before forking. A race ends when its time is over and all have `finished`."""

    def __init__(self, run: Run, folder: Path) -> None:
        self.run, self.folder, self.work = run, folder, WORKS[run.case.work]
        self.devices = len(self.work.steps_s)
        self.steps, self.finished, self._ready = (RawArray("i", self.devices) for _ in range(3))
        self._began = RawValue("d")

    def device(self, rank: int) -> Device:
        return Device(self.work, rank, self.run.seed, self.run.settings.rate, self.steps)

    def wait_for_all(self, rank: int) -> None:
        self._ready[rank] = True
        while not all(self._ready):
            pause(POLL_S)

    def start_clock(self) -> None:
        """Start it, unless another process has."""
        self._began.value = self._began.value or time.monotonic()

    @property
    def has_begun(self) -> bool:
        return self._began.value > 0

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._began.value

    def keep(self, weights: Mapping[str, Any], seconds: float, holder: int = 0) -> None:
        """Save a model whole or not at all."""
        file = model_file(self.folder, seconds, holder)
        arrays = {name: np.ascontiguousarray(one) for name, one in weights.items()}
        save_file(arrays, file.with_suffix(".part"))
        file.with_suffix(".part").rename(file)
