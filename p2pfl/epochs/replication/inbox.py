"""What the node has added to the common model, and the weights that train have yet to get."""

from __future__ import annotations

from contextlib import nullcontext

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local.pieces import Pieces
from p2pfl.epochs.rules.model.update import Change
from p2pfl.runtime.work import Lock

_LEAST_BYTES = 16 << 20


class NoLock(nullcontext[None]):
    """The `Lock` of a node whose own thread does all the sharing."""

    def acquire(self, blocking: bool = True) -> bool:
        """Take it."""
        return True

    def release(self) -> None:
        """Give it back."""


class Inbox:
    """Whoever holds the lock may use all of this, and the common model's weights.

    Only the node writes those weights, and it never waits for the lock.

    Attributes:
        changes: the others' updates.
        dense: further values to add, (d,) float32; also the sum of changes that have piled up.
        generation: grows when the common model is replaced.
    """

    def __init__(self, size: int, lock: Lock) -> None:
        self.lock = lock
        self.changes: list[Change] = []
        self.dense: Vector | None = None
        self.generation = 0
        self._size = size
        self._nbytes = 0

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to add; this needs no lock."""
        return not self.changes and self.dense is None

    def put(self, change: Change) -> None:
        """Add an update. While a program validates, they take no more memory than two models."""
        self.changes.append(change)
        self._nbytes += change.move.nbytes + change.statistics.nbytes
        if self._nbytes > max(4 * self._size, _LEAST_BYTES):
            changes, dense = self.take()
            self.dense = dense = np.zeros(self._size, np.float32) if dense is None else dense
            for one in changes:
                Pieces([dense]).add(one.move)
                dense[self._size - one.statistics.size :] += one.statistics

    def put_dense(self, values: Vector) -> None:
        """Add (d,) float32, which are owned from now on."""
        self.dense = values if self.dense is None else self.dense + values

    def take(self) -> tuple[list[Change], Vector | None]:
        """Empty it."""
        taken = self.changes, self.dense
        self.changes, self.dense, self._nbytes = [], None, 0
        return taken

    def on_replaced(self) -> None:
        """Take note that the common model is another now."""
        self.take()
        self.generation += 1
