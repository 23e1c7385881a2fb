"""What a run by epochs needs of a learner's norm layers, to correct or to freeze them."""

from __future__ import annotations

from typing import Protocol

from p2pfl.core.parameters import Vector


class BatchNorms(Protocol):
    """The layers that normalise by their batch in training, with so many `channels` each."""

    channels: list[int]
    is_bypassed: bool
    """`take_statistics` has found that a layer trains without the correction that was set."""

    def apply(self) -> None:
        """Measure their batches until `take_statistics`, and correct them after `correct_by`."""

    def suspend(self) -> None:
        """Undo `apply` for a while, and keep the measurements and the correction."""

    def remove(self) -> None:
        """As `suspend`, and leave nothing on the layers."""

    def take_statistics(self) -> Vector:
        """Return their inputs' means and deviations since the last call, (2, all channels)."""

    def correct_by(self, correction: Vector) -> None:
        """Set the correction, (4, all channels); before the first call, the layers are only read.

        Its rows are the shift and the scale of the normalised batches, and the slope and the
        intercept that lead from a batch's variance to the pooled one.
        """


class NormLayers(Protocol):
    """The layers whose running statistics are shared."""

    @property
    def batch_norms(self) -> BatchNorms | None:
        """Those of them that can be corrected."""

    @property
    def can_freeze(self) -> bool:
        """Whether eval mode is known to freeze all shared buffers."""

    @property
    def warm_up_batches(self) -> float:
        """After so many batches, the statistics have nearly forgotten their initial values."""

    @property
    def is_untouched(self) -> bool:
        """Whether the layers are frozen, and nothing has written their statistics since."""

    def mark(self) -> None:
        """Remember the present statistics for `since_mark`; only the first call counts."""

    def since_mark(self) -> Vector:
        """Return the statistics without what remains of the marked ones, in the layout's order."""

    def freeze(self) -> None:
        """Have them normalise by their present statistics in training too, and keep those."""

    def release(self) -> None:
        """Put them into the mode that the program has last asked for."""
