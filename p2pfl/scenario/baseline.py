"""Local-only baseline: the accuracy that nodes reach by training on their own data alone.

It uses the run's learners, shards and test set, and no more steps than the run's nodes took.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from statistics import fmean

from p2pfl.errors import LearnerError
from p2pfl.ports import Clock, Learner
from p2pfl.scenario.learners import Learners
from p2pfl.scenario.trace import Trace
from p2pfl.sim.host import Batchable

STEPS_MAX = 2000
TIME_LIMIT_S = 10.0
"""Time limit of the baseline; a slow model gets fewer steps."""

_BLOCK = 100


def with_baseline(trace: Trace) -> Trace:
    """Return the trace with `alone_accuracy` and a note on how it was measured.

    Raises:
        TaskError: the task cannot be used.
    """
    scenario = trace.scenario
    with closing(Learners(scenario)) as learners:
        honest = [index for index in range(scenario.nodes) if index not in scenario.byzantine]
        steps, accuracy = train_alone(
            [learners.create(index, 0) for index in honest],
            min(trace.steps // scenario.nodes, STEPS_MAX),
        )
    if accuracy is None:
        return replace(trace, notes=(*trace.notes, "accuracy alone could not be measured"))
    note = f"alone, each node learnt from its own data for {steps:,} steps, same test set"
    return replace(trace, alone=accuracy, notes=(*trace.notes, note))


def train_alone(
    learners: Sequence[Learner], steps: int, clock: Clock = time.monotonic
) -> tuple[int, float | None]:
    """Train each learner separately; return the steps taken and the mean accuracy.

    Args:
        learners: they advance in lockstep, so that all take the same number of steps.
        steps: maximum per learner.
        clock: seconds; no block of steps begins after `TIME_LIMIT_S`.

    Returns:
        The accuracy is None if the task has none, or if a learner failed.
    """
    weights, done, began = [learner.initial() for learner in learners], 0, clock()
    try:
        while done < steps and clock() - began < TIME_LIMIT_S:
            block = min(_BLOCK, steps - done)
            for learner, own in zip(learners, weights, strict=True):
                if isinstance(learner, Batchable):
                    learner.begin(own, block, None)
            for index, learner in enumerate(learners):
                weights[index] = weights[index] + learner.step(weights[index], block, None).delta
            done += block
        found = [
            learner.evaluate(own).accuracy for learner, own in zip(learners, weights, strict=True)
        ]
    except LearnerError:
        return done, None
    known = [accuracy for accuracy in found if accuracy is not None]
    return done, fmean(known) if known else None
