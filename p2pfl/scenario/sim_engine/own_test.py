"""Gives a simulated node only test rows like its own data, as a device would hold them out.

Its scores choose the model that it serves, so rows of other nodes' classes would show it a loss
that no device could see. The trace is still measured on all test rows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.learning.comparison.own_test import rows_like
from p2pfl.learning.data.data import Data, is_empty
from p2pfl.learning.partition import has_classes
from p2pfl.ports import Evaluation, Learner, Wrapper


def with_own_test(
    learner: Learner, test: Callable[[], Data], y: NDArray[Any] | None
) -> Learner | None:
    """Return the node's learner; None if the test data cannot be divided by class.

    Args:
        test: returns the common test data.
        y: the node's training labels; None if they change, so that the learner has to count them.
    """
    is_counted = learner.class_rows is not None or learner.awaits_data
    if not (hasattr(learner, "use_test") and (is_counted if y is None else has_classes(y))):
        return None
    if not (isinstance(common := test(), tuple) and (is_empty(common) or has_classes(common[1]))):
        return None
    counts = None if y is None else np.bincount(y[y >= 0])
    own = cast(Learner, Wrapper(learner)) if learner.has_private else learner  # the trace uses it
    vars(own)["evaluate"] = partial(_evaluate, learner, learner.evaluate, test, counts)
    return own


def _evaluate(
    learner: Any,
    evaluate: Callable[[Vector], Evaluation],
    test: Callable[[], Any],
    counts: NDArray[Any] | None,
    weights: Vector,
) -> Evaluation:
    """Score on test rows in the proportions of the own classes, and put the common ones back."""
    counts = learner.class_rows if counts is None else counts
    x, y = test()
    if counts is None or not (rows := rows_like(counts, y)).size:
        return Evaluation(np.nan, None, 0)
    learner.use_test((x[rows], y[rows]))
    try:
        return evaluate(weights)
    finally:
        learner.use_test((x, y))
