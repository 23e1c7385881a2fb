"""How much of its movement a member has not sent by its last update, after which it is dropped."""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local.pieces import TrainedWeights

_MUCH = 0.25
_FEW_UPDATES, _MANY_STEPS = 20, 16
"""Rare updates cost accuracy even if they are large, since members diverge between them."""
_SAMPLE = 1 << 12


class Unsent:
    """Compares a member's unsent movement with the way that the common model has come.

    Args:
        common: its trained values, as they are when z begins from them.
    """

    def __init__(self, common: Vector) -> None:
        # no multiple of 2, 3 or 5, which would keep to a few columns of most matrices
        self._stride = common.size // _SAMPLE // 30 * 30 + 1
        self._first = common[:: self._stride].copy()

    def share(self, z: TrainedWeights, common: Vector, weight: float) -> float:
        """Return its part of both squared lengths; z is as `Author.weigh_last` leaves it."""
        with np.errstate(invalid="ignore", over="ignore"):
            own = z.sample(common, [slice(0, z.size)], self._stride, 0)
            moved = common[: z.size : self._stride] - self._first[: own.size]
            unsent, sent = weight**2 * float(np.square(own).sum()), float(np.square(moved).sum())
        return unsent / (unsent + sent) if unsent > 0 else 0.0


def too_little(unsent: float, updates: int, steps: int, *, is_cut_by_line: bool) -> str:
    """Say so if a member has shared too little for a good result, and what would help."""
    if unsent > _MUCH:
        found = f"about {unsent:.0%} of this member's training was still unsent at its last update"
    elif updates < _FEW_UPDATES and steps > _MANY_STEPS * (updates + 1):
        found = f"this member's {steps:,} steps went out in too few updates ({updates + 1})"
    else:
        return ""
    cure = "a faster line" if is_cut_by_line else "larger batches"
    return (
        f"{found}, so the result may be well below that of pooled training; more epochs would "
        f"help, or {cure}, or fewer trained values, as with LoRA"
    )
