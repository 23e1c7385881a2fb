"""What a run by epochs needs of a learner's norm layers, to freeze their running statistics."""

from __future__ import annotations

from typing import Protocol

from p2pfl.core.parameters import Vector


class NormLayers(Protocol):
    """The layers whose running statistics are shared."""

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
