"""What a step of a run by epochs needs of the weights that a script or a task trains."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local.pieces import TrainedWeights
from p2pfl.epochs.rules.model.common import Move


class LocalWeights(Protocol):
    """The local weights z, wherever the learner keeps them."""

    @property
    def is_direct(self) -> bool:
        """Whether `lend` gives them in place, without copying the model."""

    @property
    def has_mirror(self) -> bool:
        """Whether their accelerator has the common model, so that they ignore the host's."""

    @property
    def has_masters(self) -> bool:
        """Whether the optimizer steps finer copies, which lose their low bits with each write."""

    def wait(self) -> None:
        """Wait until an accelerator has finished the steps that are queued on it."""

    def lend(
        self, *, with_statistics: bool
    ) -> AbstractContextManager[tuple[TrainedWeights, Vector]]:
        """Give the parameters and, if asked, the running statistics; changes to both stay."""

    def lend_statistics(self) -> AbstractContextManager[Vector]:
        """Give the running statistics alone; changes to them stay."""

    def read(self) -> Vector:
        """Return a copy, (d,) float32."""

    def load(self, weights: Vector) -> None:
        """Set all of them from (d,) float32."""

    def set_offset_aside(self, common: Vector, pending: Move, moves: Sequence[Move]) -> None:
        """Give the learner the common parameters, and keep z minus those; `load` drops that.

        Args:
            pending: this member's latest update, if the node has yet to add it to `common`.
            moves: what an accelerator's copy of the common model lacks.
        """

    def add_offset_back(self) -> None:
        """Add what was set aside to whatever the learner has made of the common parameters."""

    def merge_moments(self) -> None:
        """Average the peers' second moments into the optimizer's, now or with the next steps."""
