"""Measures a member's own steps between two updates, for its guard and its gain.

An `OptimizerWatch` does most of that. Steps that it cannot see, such as those of JAX, are read off
a sample of the weights, before and after each time that the node writes them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import SQRT, Layout, Vector
from p2pfl.core.update.optimizer_watch import OptimizerWatch, Steps, sampled
from p2pfl.updates.rules.gain import looks_adaptive
from p2pfl.updates.rules.notes import Sizes


class Meter:
    """All methods run in the thread that trains.

    Args:
        sample: returns some values of the layout's entries with these names, always the same.
    """

    def __init__(
        self,
        layout: Layout,
        sample: Callable[[Sequence[str]], Vector],
        watch: OptimizerWatch | None,
    ) -> None:
        self.watch = watch
        self._sample = sample
        names = [entry.name for entry in layout.entries]
        self._names = [names[at] for at in sampled([entry.shape for entry in layout.entries])]
        self._first_norm = [name for name in names if name.endswith(SQRT)][:1]
        self._written: Vector | None = sample(self._names)
        self._moved = np.zeros(self._written.size)
        self._looks_adaptive: bool | None = None
        self._needs_movement = True
        self.switch(is_on=True)

    @property
    def is_adaptive(self) -> bool | None:
        """See `OptimizerWatch`; steps that do not look so may be those of a restored Adam."""
        stated = self.watch.is_adaptive if self.watch else None
        return (self._looks_adaptive or None) if stated is None else stated

    def switch(self, *, is_on: bool) -> None:
        """A member alone runs its plain script, so its optimizers are left alone."""
        if self.watch is not None:
            self.watch.is_on = is_on

    def before_writing(self) -> None:
        """Take note of what the member has moved since `after_writing`."""
        if self._written is None:
            return
        with np.errstate(invalid="ignore", over="ignore"):
            moved = self._sample(self._names) - self._written
            self._moved += moved
        self._written = None
        if self._looks_adaptive is None and 0 < _size(moved) < math.inf:
            self._looks_adaptive = looks_adaptive(moved)

    def after_writing(self) -> None:
        """Take note that the member goes on from its present weights."""
        self._written = self._sample(self._names) if self._needs_movement else None

    def restart(self) -> Sizes:
        """Forget the steps since `read`, and return the size of the weights, which are sound."""
        if self.watch:
            self.watch.take()
        self._moved[:] = 0
        self.after_writing()
        return self.size_of_weights()

    def size_of_weights(self) -> Sizes:
        """Return it, as the sample shows it."""
        return Sizes(weights=_size(self._sample(self._names)))

    def read(self, steps: int, sound: Sizes) -> tuple[Sizes, bool]:
        """Return the sizes of so many steps since the previous call, and `Steps.is_new`."""
        weights, seen = _size(self._sample(self._names)), self.watch.take() if self.watch else None
        self._needs_movement = seen is None or self._looks_adaptive is None
        if seen is None:
            # An edit looks like a step here. But a rollback or a pruning makes no model larger.
            is_step = weights > sound.weights or not sound.steps
            length = _size(self._moved) / max(steps, 1) if is_step else 0.0
            seen = Steps(length, length if self.is_adaptive is None else 0.0)
        self._moved[:] = 0
        statistics = _size(self._sample(self._first_norm)) if self._first_norm else 0.0
        sizes = Sizes(seen.gradient, seen.length, seen.moments, statistics, weights, seen.inputs)
        return sizes, seen.is_new


def _size(values: NDArray[np.floating]) -> float:
    wide = values.astype(np.float64)
    return math.sqrt(wide @ wide / wide.size)
