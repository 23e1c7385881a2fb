"""The difference of two models on the same test rows, with its 95 % interval and its verdict."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

Verdict = Literal["better", "worse", "no better", "unclear", "too few rows", "withheld"]

LOSS = "loss"

Z = 2.0
"""Standard errors in the interval; a little over 1.96, since the rows may be few."""
_NEGLIGIBLE = 0.005
"""A smaller difference of accuracy, AUC or R², or a smaller share of a loss, counts as none."""
_WORTHWHILE = 0.02
"""A larger one must not be overlooked."""


def verdict_of(gain: float, margin: float) -> Verdict:
    """Judge a gain; "unclear" if a worthwhile one is possible but not shown."""
    if abs(gain) > max(margin, _NEGLIGIBLE):
        return "better" if gain > 0 else "worse"
    return "no better" if abs(gain) + margin < _WORTHWHILE else "unclear"


@dataclass(frozen=True, slots=True)
class Difference:
    """One figure of a model, beside that of a reference.

    Attributes:
        figure: its name.
        margin: half the width of the interval of `change`; None if the rows are too few.
        is_cost: less of it is better, as always of `LOSS`.
    """

    figure: str
    reference: float
    value: float
    margin: float | None
    is_cost: bool = False

    @property
    def change(self) -> float:
        """The model's figure minus the reference's."""
        return self.value - self.reference

    @property
    def verdict(self) -> Verdict:
        """How the model does against the reference."""
        if self.margin is None:
            return "too few rows"
        if self.figure != LOSS and not self.is_cost:
            return verdict_of(self.change, self.margin)
        size = max(abs(self.reference), abs(self.value)) or 1.0
        return verdict_of(-self.change / size, self.margin / size)

    @property
    def change_text(self) -> str:
        """The change with its margin, as in `+0.031 ± 0.012`."""
        form, size = ".3f", self.margin or abs(self.change)
        if self.figure == LOSS and size:  # it has any scale; the margin gets two digits
            form = f".{max(1 - math.floor(math.log10(size)), 0)}f"
        margin = "" if self.margin is None else f" ± {self.margin:{form}}"
        return f"{self.change:+z{form}}{margin}"


def joint_verdict(differences: Sequence[Difference]) -> Verdict:
    """The verdict of the user's figure, which is the last of them."""
    return differences[-1].verdict if differences else "too few rows"
