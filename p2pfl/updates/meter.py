"""Measures a member's own steps between two updates, for its guard and its gain.

An `OptimizerWatch` does most of that. Steps that it cannot see, such as those of JAX, are read off
a sample of the weights, before and after each time that the node writes them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import SQRT, Layout, Vector
from p2pfl.core.update.optimizer_watch import OptimizerWatch, Steps, sample_size, sampled
from p2pfl.updates.rules.gain import looks_adaptive
from p2pfl.updates.rules.notes import Sizes


class Meter:
    """All methods run in the thread that trains.

    Args:
        sample: returns some values of the layout's entries with these names, always the same.
            Running statistics come last.
    """

    def __init__(
        self,
        layout: Layout,
        sample: Callable[[Sequence[str]], Vector],
        watch: OptimizerWatch | None,
    ) -> None:
        self.watch = watch
        entries = layout.entries
        chosen = [entries[at] for at in sampled([entry.shape for entry in entries])]
        first_norm = [entry for entry in entries if entry.name.endswith(SQRT)][:1]
        self._sample = partial(sample, [entry.name for entry in chosen + first_norm])
        self._count = sum(sample_size(math.prod(entry.shape)) for entry in chosen)
        self._at_read = self._weights()
        self._written: Vector | None = self._at_read
        self._moved = np.zeros(self._count)
        self._looks_adaptive: bool | None = None
        self._needs_movement = True
        if watch is not None:
            watch.is_on = True

    @property
    def is_adaptive(self) -> bool | None:
        """See `OptimizerWatch`; steps that do not look so may be those of a restored Adam."""
        stated = self.watch.is_adaptive if self.watch else None
        return (self._looks_adaptive or None) if stated is None else stated

    def before_writing(self) -> None:
        """Take note of what the member has moved since `after_writing`."""
        if self._written is None:
            return
        with np.errstate(invalid="ignore", over="ignore"):
            moved = self._weights() - self._written
            self._moved += moved
        self._written = None
        if self._looks_adaptive is None and 0 < _size(moved) < math.inf:
            self._looks_adaptive = looks_adaptive(moved)

    def after_writing(self) -> None:
        """Take note that the member goes on from its present weights."""
        self._written = self._weights() if self._needs_movement else None

    def restart(self) -> Sizes:
        """Forget the steps since `read`, and return the size of the weights, which are sound."""
        if self.watch:
            self.watch.take()
        self._moved[:] = 0
        self.after_writing()
        return self.size_of_weights()

    def size_of_weights(self) -> Sizes:
        """Return it, as the sample shows it."""
        return Sizes(weights=_size(self._weights()))

    def read(self, steps: int, sound: Sizes) -> tuple[Sizes, bool]:
        """Return the sizes of so many steps since the previous call, and `Steps.is_new`."""
        sample, seen = self._sample(), self.watch.take() if self.watch else None
        before, self._at_read = self._at_read, sample[: self._count]
        weights, statistics = _size(self._at_read), _size(sample[self._count :])
        self._needs_movement = self._looks_adaptive is None
        if seen is None or seen.length == math.inf:
            self._needs_movement = True
            # An edit looks like a step here. But a rollback or a pruning makes no model larger.
            is_step = weights > sound.weights or not sound.steps
            length = _size(self._moved) / max(steps, 1) if is_step else 0.0
        elif (length := seen.length) > sound.steps:
            # A rate overstates the steps of Adadelta, LARS and Prodigy.
            with np.errstate(invalid="ignore", over="ignore"):
                length = min(length, _size(self._at_read - before))
        self._moved[:] = 0
        _, gradient, error, is_new = seen or Steps()
        return Sizes(gradient, error, length, statistics, weights), is_new

    def _weights(self) -> Vector:
        return self._sample()[: self._count]


def _size(values: NDArray[np.floating]) -> float:
    wide = values.astype(np.float64)
    return math.sqrt(wide @ wide / max(wide.size, 1))
