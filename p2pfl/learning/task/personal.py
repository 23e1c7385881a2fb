"""A personal model: the swarm's, fine-tuned on one device's data (FedBench, arXiv:2206.13190)."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.errors import TaskError
from p2pfl.learning.data.data import count, subset
from p2pfl.learning.partition import Shard
from p2pfl.learning.task import Prepared
from p2pfl.learning.task.loading import own_part
from p2pfl.ports import OPTIMIZER, PROGRESS, Checkpoint, Evaluation

HELD_OUT = 10
"""One sample in so many is left out of the fine-tuning, to measure it."""
_OF_TRAINING = (OPTIMIZER, PROGRESS)


@dataclass(frozen=True, slots=True)
class Personal:
    """A fine-tuned model, and its quality before and after.

    Attributes:
        is_own_data: measured on samples of this device; else on the task's test data.
    """

    saved: Checkpoint
    before: Evaluation
    after: Evaluation
    is_own_data: bool


def fine_tune(
    parts: Prepared, shard: Shard | None, saved: Checkpoint, layout: str, steps: int
) -> Personal:
    """Take local steps from a checkpoint, with a new optimizer; `parts.model` holds the result.

    Args:
        parts, shard: the node's task and its part of the data.
        saved, layout: its checkpoint, and the digest of that model.
        steps: >= 0.

    Raises:
        TaskError: the task no longer builds that model, or its code raised.
        LearnerError: training became non-finite.
    """
    train = own_part(parts.task, parts.train, shard)
    rows = np.random.default_rng(0).permutation(count(train))
    held = len(rows) // HELD_OUT
    if held:
        parts, train = replace(parts, test=subset(train, rows[:held])), subset(train, rows[held:])
    learner = parts.learner(train, 0, parts.model)
    if learner.layout.digest != layout:
        raise TaskError(
            f"{parts.task.name} builds another model than the node trained; undo the edit"
        )
    learner.restore({n: a for n, a in saved.learner.items() if not n.startswith(_OF_TRAINING)})
    weights: Vector = saved.weights
    before = after = learner.evaluate(weights)
    if steps:
        weights = weights + learner.step(weights, steps, None).delta
        after = learner.evaluate(weights)
    return Personal(
        replace(saved, weights=weights, learner=learner.state()), before, after, held > 0
    )
