"""Tells whether a model is still no better than guessing.

A loss may stay flat for long before it falls, so a plateau at chance is no reason to rest or to end
a run. The model has learnt if any figure that the node has is clearly better than a guess:

    accuracy, AUC or R² on its test data    that of the commonest class, 0.5, or 0
    its training loss                       the entropy of its classes, if it has all of them

A loss alone says nothing: that of a pretrained model may hardly fall either.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from p2pfl.ports import Evaluation

STEPS_MAX = 100_000
"""A model that still guesses at this age may have nothing to learn, and its run must end."""
_MARGIN = 0.1
"""The share of the way from a guess to a perfect figure that still counts as guessing."""


def is_guessing(
    age: int, found: Evaluation | None, loss: float | None, rows: NDArray[np.intp] | None
) -> bool:
    """Return whether a model of so many steps is at chance; False if nothing shows that.

    Args:
        found, loss: its latest evaluation and training loss.
        rows: (classes,) the node's training rows of each class.
    """
    has_learnt = list(_beats_guess(found)) if found else []
    if loss is not None and rows is not None and rows.size > 1 and rows.all():
        shares = rows / rows.sum()
        has_learnt.append(loss < (1 - _MARGIN) * -float(shares @ np.log(shares)))
    return age < STEPS_MAX and bool(has_learnt) and not any(has_learnt)


def _beats_guess(found: Evaluation) -> Iterator[bool]:
    """Yield for each score whether it does, by the margin and by about two standard errors."""
    for score, guess in (
        (found.narrow_accuracy or found.accuracy, found.chance),
        (found.metrics.get("auc"), 0.5),
        (found.metrics.get("r2"), 0.0),
    ):
        if score is not None and guess is not None and guess < 1:
            noise = 2 * math.sqrt(guess * (1 - guess) / found.samples) if found.samples else 0.0
            yield score - guess > max(_MARGIN * (1 - guess), noise)
