"""Evaluates a model on some training rows, to show whether the test rows still resemble them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Data, count, subset
from p2pfl.ports import Evaluation

_ROWS = 256


def sample_training(
    learner: Any, train: Data, test: Callable[[], Data]
) -> Callable[[Vector], Evaluation] | None:
    """Draw the rows; see `Learner.sample_training`. `test` returns the learner's test data."""
    if not (hasattr(learner, "use_test") and count(train)):
        return None
    try:
        sample = subset(train, np.random.default_rng(0).permutation(count(train))[:_ROWS])
    except TaskError:
        return None

    def evaluate(weights: Vector) -> Evaluation:
        try:
            learner.use_test(sample if isinstance(sample, tuple) else sample.in_process())
            found: Evaluation = learner.evaluate(weights)
        finally:
            learner.use_test(test())
        return found

    return evaluate
