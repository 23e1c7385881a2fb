"""The `LocalWeights` of a task: one vector z, from which each of its cycles begins.

z lies where the learner wants the node to compute. On an accelerator it gets a mirror of the common
model, as a script's module does, so that no cycle moves the model over the bus.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.arrays import HOST, Array, Arrays
from p2pfl.core.update.base import Delta
from p2pfl.epochs.rules.local.mirrored import Mirror, Mirrored
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.common import Move


class TaskWeights:
    """All methods are those of `LocalWeights`, unless they say more.

    Args:
        z: (d,) float32, which ends with the running statistics; it is owned from now on.
    """

    is_direct = True
    has_masters = False

    def __init__(self, z: Vector, trained_size: int) -> None:
        self.z: Array = z
        self.arrays = HOST
        self._trained_size = trained_size
        self._mirror = Mirror(HOST)
        self._offset: Array | None = None

    @property
    def has_mirror(self) -> bool:
        """It never has on the host."""
        return self._mirror.values is not None

    def place_on(self, arrays: Arrays) -> None:
        """Move z to these arrays, between two cycles."""
        if arrays is not self.arrays:
            self.add_offset_back()
            self.z = arrays.put(self.arrays.get(self.z))
            self.arrays, self._mirror = arrays, Mirror(arrays)

    def add(self, delta: Delta) -> None:
        """Add what the learner's steps have done to z."""
        with self.arrays.working():
            for at in chunks(len(self.z), self.arrays.batch):
                part = self.z[at]
                part += delta[at]

    def wait(self) -> None:
        """Return at once, since the learner has handed its update over."""

    @contextmanager
    def lend(self, *, with_statistics: bool) -> Iterator[tuple[Pieces, Vector]]:
        """Give the parameters and, if asked, the running statistics."""
        lending = self.lend_statistics() if with_statistics else nullcontext(HOST.empty(0))
        with self.arrays.working(), lending as statistics:
            z = self.z[: self._trained_size]
            yield Pieces([z]) if self.arrays is HOST else Mirrored(z, self._mirror), statistics

    @contextmanager
    def lend_statistics(self) -> Iterator[Vector]:
        """Give the running statistics alone."""
        z, at = self.arrays.on_host(self.z), slice(self._trained_size, None)
        yield (statistics := z[at])
        z[at] = statistics

    def read(self) -> Vector:
        """Return a copy of z; a member alone makes that the common model."""
        self._mirror.forget()
        copy: Vector = HOST.empty(len(self.z))
        self.arrays.get_into(self.z, copy)
        return copy

    def load(self, weights: Vector) -> None:
        """Set z from (d,) float32."""
        self._mirror.forget()
        self._offset = None
        self.arrays.on_host(self.z)[:] = weights

    def set_offset_aside(self, common: Vector, pending: Move, moves: Sequence[Move]) -> None:
        """Set the parameters to the common ones, and keep the difference."""
        with self.arrays.working():
            z = self.z[: self._trained_size]
            if self.arrays is HOST:
                self._offset = Pieces([z]).take_movement(common, pending)
                return
            with self._mirror.ahead(common[: len(z)], pending, moves) as target:
                self._offset = z - target
                z[:] = target

    def add_offset_back(self) -> None:
        """Add that difference to what the learner has made of the common parameters."""
        if self._offset is not None:
            with self.arrays.working():
                z = self.z[: self._trained_size]
                z += self._offset
            self._offset = None

    def merge_moments(self) -> None:
        """Do nothing, since the learner merges them at the end of each cycle."""
