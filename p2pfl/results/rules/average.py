"""The running average of a node's weights, from which candidates are frozen.

It smooths the swing between the updates of different sites. A longer horizon would average models
that have little in common.
"""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import LARGE_VALUES, Vector

HORIZON_CYCLES = 10


class RunningAverage:
    """a += (x - a) / clip(cycles / 4, 1, `HORIZON_CYCLES`); a large model is not averaged."""

    def __init__(self) -> None:
        self._average: Vector | None = None
        self._cycles = 0
        self._lineage = -1
        self._age = 0

    def add(self, x: Vector, age: int, lineage: int) -> None:
        """Take the weights, (d,) float32, just before the node adds its own update."""
        if x.size > LARGE_VALUES:
            return
        if self._average is None or lineage != self._lineage:
            self._average = x.copy()
            self._cycles = 0
        self._cycles += 1
        self._lineage = lineage
        self._age = age
        horizon = min(max(self._cycles / 4, 1), HORIZON_CYCLES)
        self._average += (x - self._average) / np.float32(horizon)

    def frozen(self, x: Vector, age: int, lineage: int, cycle_steps: int) -> Vector:
        """A copy of the average; of the present weights if it is too young or has fallen behind."""
        if self._average is not None and self.is_usable(age, lineage, cycle_steps):
            return self._average.copy()
        return x.copy()

    def is_usable(self, age: int, lineage: int, cycle_steps: int) -> bool:
        """Return whether `frozen` would give the average, and not the present weights."""
        is_current = lineage == self._lineage and age - self._age <= HORIZON_CYCLES * cycle_steps
        return is_current and self._cycles >= HORIZON_CYCLES
