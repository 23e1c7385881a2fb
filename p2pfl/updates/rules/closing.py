"""The last updates of a member, after which its unsent movement is dropped.

There are at least two. More follow while much is unsent, for up to a twentieth of the time that it
has trained. They are several, and not one large one, since that would block a thin line for so long
that the member would be taken for dead.
"""

from __future__ import annotations

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.updates.rules.pieces import Trained

_TIME_SHARE, _TIME_MAX_S = 1 / 20, 60.0
_LINE_MAX_S = 1.0
"""Updates grow while they take less on the line."""
_LITTLE = 0.05
"""An unsent share for which no further update is made."""
_MUCH = 0.25
_FEW_UPDATES, _MANY_STEPS = 20, 16
_SAMPLE = 1 << 12


class Unsent:
    """Compares a member's unsent movement with the way that the common model has come.

    Args:
        common: its trained values, as they are when z begins from them.

    Attributes:
        share: of the two squared lengths together, as last measured.
    """

    def __init__(self, common: Vector) -> None:
        self.share = 0.0
        # no multiple of 2, 3 or 5, which would keep to a few columns of most matrices
        self._stride = common.size // _SAMPLE // 30 * 30 + 1
        self._first = common[:: self._stride].copy()

    def measure(self, z: Trained, common: Vector, weight: float) -> None:
        """Take z as `Author.level` leaves it, and the weight of its updates."""
        with np.errstate(invalid="ignore", over="ignore"):
            own = z.sample(common, [slice(0, z.size)], self._stride, 0)
            moved = common[: z.size : self._stride] - self._first[: own.size]
            unsent, sent = weight**2 * float(np.square(own).sum()), float(np.square(moved).sum())
        self.share = unsent / (unsent + sent) if unsent > 0 else 0.0


class Closing:
    """Decides their number and size.

    Attributes:
        times: the next is so many times as large as those during the training.
    """

    def __init__(self, now: float, trained_s: float) -> None:
        self.times = 2
        self._left_s = min(_TIME_SHARE * trained_s, _TIME_MAX_S)
        self._made_at = now
        self._next_s = 0.0

    def on_update(self, now: float, cost_s: float, line_s: float) -> None:
        """Record one, with its processor time, and how long the one before was on the line."""
        self._left_s -= max(now - self._made_at, cost_s)
        self._made_at, self._next_s = now, cost_s + line_s
        if line_s < _LINE_MAX_S / 4 and 8 * self._next_s < self._left_s:
            self.times, self._next_s = 2 * self.times, 2 * self._next_s

    def wants_more(self, unsent: float) -> bool:
        """Whether another fits between the one that is under way and the last."""
        return unsent > _LITTLE and 3 * self._next_s < self._left_s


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
