"""What a run by epochs needs of a learner's optimizers."""

from __future__ import annotations

from typing import Protocol


class OptimizerWatch(Protocol):
    """Follows the optimizers that train the shared weights.

    Attributes:
        decay_factor: on their decoupled weight decay, from the next step on.
        is_adaptive: their steps keep their length however large the gradients are; None if unknown.
        unshared: the name of such an optimizer whose scaling members cannot share; else empty.
    """

    decay_factor: float
    is_adaptive: bool | None
    unshared: str

    def reset(self) -> None:
        """Have the optimizers forget all gradients so far."""
        ...
