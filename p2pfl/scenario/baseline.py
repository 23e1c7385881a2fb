"""Local-only baseline: how good the nodes of a run would be if each learnt from its own data alone.

Rule of the file: the same learners, shards and test set as in the run, and no more steps than its
nodes took themselves.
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
PATIENCE_S = 10.0
"""Training ends after so long, with fewer steps, if the model is a slow one."""

_BLOCK = 100


def with_baseline(trace: Trace) -> Trace:
    """The trace of a run with the figure `alone_accuracy`, and a note of how it was measured.

    Raises:
        TaskError: the task cannot be used.
    """
    scenario = trace.scenario
    with closing(Learners(scenario)) as learners:
        honest = [place for place in range(scenario.nodes) if place not in scenario.byzantine]
        steps, accuracy = train_alone(
            [learners.create(place, 0) for place in honest],
            min(trace.steps // scenario.nodes, STEPS_MAX),
        )
    if accuracy is None:
        return replace(trace, notes=(*trace.notes, "nobody knows how good each would be alone"))
    note = f"alone, each node learnt from its own data for {steps:,} steps, same test set"
    return replace(trace, alone=accuracy, notes=(*trace.notes, note))


def train_alone(
    learners: Sequence[Learner], steps: int, clock: Clock = time.monotonic
) -> tuple[int, float | None]:
    """Train each by itself; gives the steps that each took, and their mean accuracy then.

    Args:
        learners: all advance together, so that the accuracies are of the same number of steps.
        steps: for each, at most.
        clock: seconds; no block of steps begins after `PATIENCE_S`.

    Returns:
        The accuracy is None if there is none, or if a model broke.
    """
    weights, done, began = [learner.initial() for learner in learners], 0, clock()
    try:
        while done < steps and clock() - began < PATIENCE_S:
            block = min(_BLOCK, steps - done)
            for learner, own in zip(learners, weights, strict=True):
                if isinstance(learner, Batchable):
                    learner.begin(own, block, None)
            for place, learner in enumerate(learners):
                weights[place] = weights[place] + learner.step(weights[place], block, None).delta
            done += block
        found = [
            learner.evaluate(own).accuracy for learner, own in zip(learners, weights, strict=True)
        ]
    except LearnerError:
        return done, None
    known = [accuracy for accuracy in found if accuracy is not None]
    return done, fmean(known) if known else None
