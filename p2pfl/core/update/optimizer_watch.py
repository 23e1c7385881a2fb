"""What a run by epochs, and frozen BatchNorm in gossip, need of a learner's optimizers."""

from __future__ import annotations

from typing import Protocol


class OptimizerWatch(Protocol):
    """Follows the optimizers that train the shared weights.

    Attributes:
        decay_factor: on their decoupled weight decay, from the next step on.
        is_adaptive: their steps keep their length however large the gradients are; None if unknown.
        unshared: the name of such an optimizer whose scaling members cannot share; else empty.
        measures_gradients: have them note the usual norm of their gradients.
        clips_gradients: have them centre and clip by that norm instead, while BatchNorm is frozen.
        first_gradients: an optimizer that is clipped from its start goes by the mean of so many.
        has_seen_steps: false if all steps so far were compiled, or written by hand.
    """

    decay_factor: float
    is_adaptive: bool | None
    unshared: str
    measures_gradients: bool
    clips_gradients: bool
    first_gradients: int
    has_seen_steps: bool

    def reset(self) -> None:
        """Have the optimizers forget all gradients so far."""
        ...
