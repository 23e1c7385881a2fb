"""Gives a simulated node only test rows like its own data, as a device would hold them out.

Its scores choose the model that it serves, so rows of other nodes' classes would show it a loss
that no device could see. The trace is still measured on all test rows.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.learning.data.data import Data, is_empty
from p2pfl.learning.partition import has_classes
from p2pfl.ports import Evaluation, Learner, Wrapper
from p2pfl.sim.host import Batchable


def with_own_test(learner: Learner, test: Callable[[], Data], y: NDArray[Any] | None) -> Learner:
    """Return an `OwnTest`, or the learner itself if its test data cannot be divided by class.

    Args:
        test: returns the common test data.
        y: the node's training labels; None if they change, so that the learner has to count them.
    """
    is_counted = learner.class_rows is not None or learner.awaits_data
    if not (hasattr(learner, "use_test") and (is_counted if y is None else has_classes(y))):
        return learner
    if not (isinstance(common := test(), tuple) and (is_empty(common) or has_classes(common[1]))):
        return learner
    wrapped = OwnTest(learner, test, None if y is None else np.bincount(y[y >= 0]))
    if isinstance(learner, Batchable):  # that check does not look through a wrapper
        vars(wrapped)["begin"] = learner.begin
    return cast(Learner, wrapped)


class OwnTest(Wrapper):
    """A learner that evaluates on test rows in the proportions of its own classes."""

    def __init__(self, inner: Learner, test: Callable[[], Any], rows: NDArray[Any] | None) -> None:
        super().__init__(inner)
        self._test, self._rows = test, rows

    def evaluate(self, weights: Vector) -> Evaluation:
        """Score the weights, and leave the inner learner with the common test data."""
        counts = self._inner.class_rows if self._rows is None else self._rows
        (x, y), rows = self._test(), []
        if counts is not None and counts.any() and len(y):
            scale = np.bincount(y[y >= 0], minlength=1).max() / counts.max()
            for one, count in enumerate(counts):
                rows += np.flatnonzero(y == one)[: round(scale * count)].tolist()
        if not rows:
            return Evaluation(np.nan, None, 0)
        self._inner.use_test((x[rows], y[rows]))
        try:
            return cast(Evaluation, self._inner.evaluate(weights))
        finally:
            self._inner.use_test((x, y))
