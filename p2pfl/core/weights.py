"""The owner of a node's weights, with their age and lineage.

Everybody may read a part of the weights, copy them or replace them. Only the mode that trains the
model changes them in place, and it says so with `Weights.on_written`.

A replacement starts a new *lineage*, and leaves the old array as it is. So work that is under way
ends on the weights that it began with, and can tell by the lineage that its result is void.

Gossip may place the values on the model's device. Reading them then costs a download whenever they
have changed, so nothing that runs in each cycle or for each status may do that.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import HOST, Array, Arrays, Placed
from p2pfl.core.wire.messages import AGE_MAX


class Cause(Enum):
    """The reason for a replacement."""

    NEWCOMER = auto()
    """The own model has hardly trained, is of another training than a peer's, or is unsound."""
    CATCH_UP = auto()
    """A peer's model is further on in the same training, as after this node's sleep or crash."""
    ROLLBACK = auto()
    """The weights have overflowed or made steps fail, and the last sound ones return."""
    RESTORE = auto()
    """An operator has chosen a model at this node."""
    PEERS_RESTORE = auto()
    """A peer's model has a higher generation, so it goes back to a restore elsewhere."""
    COMMON_MODEL = auto()
    """A run by epochs puts in the model that all its members hold."""

    @property
    def is_peers_model(self) -> bool:
        """Whether gossip has brought the model, and with it an origin."""
        return self in (Cause.NEWCOMER, Cause.CATCH_UP, Cause.PEERS_RESTORE)


class Weights:
    """The shared values of one node's model.

    Args:
        values: (d,) float32, which are owned from now on.

    Attributes:
        size: the number of values, d.
        arrays: where `writable` lies; only `place_on` changes that.
        age: the training steps that are in the weights, with their generation.
        lineage: rises when the weights no longer stem from the earlier ones.
        version: rises whenever they change.
        before_replacement: each is told the age of the weights that are about to replace these,
            and the cause.
        after_replacement: each is told the cause, and drops what it had from the old weights.
    """

    def __init__(self, values: Vector, age: int = 0) -> None:
        self.age = age
        self.lineage = self.version = 0
        self.before_replacement: list[Callable[[int, Cause], None]] = []
        self.after_replacement: list[Callable[[Cause], None]] = []
        self.arrays: Arrays = HOST
        self._placed: Placed
        self.move_to(values)

    @property
    def nbytes(self) -> int:
        """The memory that the values take."""
        return 4 * self.size

    def read(self) -> Vector:
        """Return a read-only view of the values, (d,) float32; copy what you want to keep.

        The view may follow changes in place. It is the same object until the array is another one.
        """
        return self._placed.read()

    def is_view(self, values: Vector) -> bool:
        """Whether these are what `read` returns."""
        return values is self._placed.view

    def at(self, places: slice | NDArray[np.intp]) -> Vector:
        """Return some of the values, which is cheap on a device too; copy what you want to keep."""
        found: Vector = self.arrays.on_host(self._placed.values)[places]
        return found

    def copy(self) -> Vector:
        """Return the values as they are now, (d,) float32."""
        return self.read().copy()

    def replace(self, values: Vector, age: int, cause: Cause) -> None:
        """Start a new lineage with these values, (d,) float32, which are owned from now on."""
        for before in self.before_replacement:
            before(age, cause)
        self.move_to(values)
        self.lineage += 1
        self.age = min(age, AGE_MAX)
        for after in self.after_replacement:
            after(cause)
        self.version += 1

    # --- for the mode that trains the model -------------------------------------------------------

    def writable(self) -> Array:
        """Return the array itself, (d,) float32, to be changed in place."""
        return self._placed.values

    def on_written(self) -> None:
        """Take note that the values or their age have changed, so that earlier copies are old."""
        self.version += 1
        self._placed.writes += 1

    def place_on(self, arrays: Arrays) -> None:
        """Go on with the same values where these arrays compute; no work may be changing them."""
        self._placed, self.arrays = self._placed.placed_on(arrays), arrays

    def move_to(self, values: Vector) -> None:
        """Go on with the same lineage in another array, (d,) float32, and leave the old one."""
        self._placed, self.size = Placed(values, self.arrays), values.size

    def begin_lineage(self) -> None:
        """Take note that unrelated values were written in place of the earlier ones."""
        self.lineage += 1
