"""A device's own models: trained alone, and the swarm's fine-tuned (FedBench, arXiv:2206.13190).

The work is written as generators. They yield a line of progress after each short piece, so that a
command can show it, and a running node can train in between.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.core.generations import steps_of
from p2pfl.errors import TaskError
from p2pfl.learning.comparison.local_run import LocalRun, steps_enough
from p2pfl.learning.comparison.own_test import NO_TEST_OWNERS, lacks_test_owners, own_test
from p2pfl.learning.comparison.paired import Difference, joint_verdict
from p2pfl.learning.comparison.scoring import Candidate, Scored, Scorer
from p2pfl.learning.data.data import count, is_empty, sorted_hashes
from p2pfl.learning.task.device_data import DeviceData
from p2pfl.ports import OPTIMIZER, PROGRESS, Checkpoint, Learner

type Work[T] = Generator[str, None, T]

ALONE, SWARM, MINE = "alone", "swarm", "mine"

_PIECE_STEPS = 10
_PATIENCE_ALONE, _PATIENCE_TUNING = 1000, 200
"""Steps without a gain; a new model may need long to leave chance."""
_TUNING_SHARE = 10
"""Fine-tuning takes at most one in so many of the steps that are enough for a new model."""


@dataclass(frozen=True, slots=True)
class Personal:
    """A fine-tuned model, with the scorer of the device's test data; None if it has none."""

    run: LocalRun
    start: Candidate
    scorer: Scorer | None

    def scores(self) -> Work[tuple[Scored, Scored]]:
        """Score the swarm's model and this one."""
        assert self.scorer is not None
        before = yield from _saying("scoring the swarm's model", self.scorer.score(self.start))
        after = yield from _saying("scoring the personal model", self.run.score(self.scorer))
        return before, after


def finished[T](work: Generator[Any, None, T], show: Callable[[Any], object] = id) -> T:
    """Do all of some work, and return its result; `show` gets each line of progress."""
    while True:
        try:
            line = next(work)
        except StopIteration as end:
            result: T = end.value
            return result
        show(line)


def fine_tune(
    data: DeviceData,
    saved: Checkpoint,
    layout: str,
    *,
    steps: int | None = None,
    limit: int | None = None,
    model: Any = None,
) -> Work[Personal]:
    """Take local steps from the swarm's model, with a new optimizer and without noise.

    Args:
        saved, layout: that model, and the digest of its layout.
        steps: exactly so many, >= 0. By default the test data choose, up to `limit`.
        model: what the task's `model()` gave, which is trained; by default a new one.

    Raises:
        TaskError: the task no longer builds that model, its code raised, or data are missing.
        LearnerError: training became non-finite.
    """
    test = own_test(data.parts.task, data.parts.test, data.train, data.shard)
    if steps is None and is_empty(test):
        raise TaskError("this device has no test samples of its own, which choose where to stop")
    learner = _learner(data, layout, model)
    of_training = OPTIMIZER, PROGRESS
    learner.restore({n: a for n, a in saved.learner.items() if not n.startswith(of_training)})
    start = Candidate(saved.weights, learner.state_without_moments())
    scorer = None if is_empty(test) else Scorer(data.parts, test, learner, data.train)
    if steps is None:
        most = limit or _enough(data) // _TUNING_SHARE
        run = LocalRun(learner, start, most, scorer, _PATIENCE_TUNING)
    else:
        run = LocalRun(learner, start, steps)
    yield from _train("fine-tuning", run)
    return Personal(run, start, scorer)


def compare(
    data: DeviceData, saved: Checkpoint, layout: str, limit: int | None = None
) -> Work[dict[str, Any]]:
    """Compare the swarm's model, training alone and a personal model; the result is plain values.

    Args:
        saved, layout: as for `fine_tune`, which raises the same errors.
        limit: the most steps of each of the two trainings.
    """
    task = data.parts.task
    if is_empty(test := own_test(task, data.parts.test, data.train, data.shard)):
        raise TaskError("this device has no test samples of its own to compare the models on")
    learner = _learner(data, layout)
    scorer = Scorer(data.parts, test, learner, data.train)
    most = limit or (learner.plan.batches if learner.plan else _enough(data))
    start = Candidate(learner.initial(), learner.state_without_moments())
    run = LocalRun(learner, start, most, scorer, _PATIENCE_ALONE)
    yield from _train("training alone", run)
    alone = yield from _saying("scoring the model trained alone", run.score(scorer))
    notes = cautions(data)
    if run.was_cut_short and (limit or not learner.plan):
        notes.append(f"training alone still gained at its last step, {most:,}; --steps allows more")
    if (age := steps_of(saved.age)) < run.best.steps:
        notes.append(f"the swarm's model has had only {age:,} steps, so it may still catch up")
    steps = {ALONE: run.best.steps, SWARM: 0}
    del learner, scorer, run, start
    personal = yield from fine_tune(data, saved, layout, limit=limit)
    swarm, mine = yield from personal.scores()
    steps[MINE] = personal.run.best.steps
    scores = {ALONE: alone, SWARM: swarm, MINE: mine}
    pairs = (SWARM, ALONE), (MINE, SWARM), (MINE, ALONE)
    return {
        "train_samples": count(data.train) or None,
        "test_samples": swarm.whole.samples,
        "models": {name: {"steps": steps[name], **_described(scores[name])} for name in scores},
        "comparisons": [
            {"model": one, "against": other, **described(scores[one].against(scores[other]))}
            for one, other in pairs
        ],
        "notes": notes,
    }


def cautions(data: DeviceData) -> list[str]:
    """Say why the test data may not tell how a model does on the device's new samples."""
    notes = [NO_TEST_OWNERS] * lacks_test_owners(data.parts.task, data.shard)
    is_known = np.isin(sorted_hashes(data.parts.test), sorted_hashes(data.train))
    if 2 * is_known.sum() > is_known.size:
        notes.append(
            f"{is_known.sum():,} of {is_known.size:,} test samples are also training samples, so "
            "the scores may be too good"
        )
    return notes


def described(differences: list[Difference]) -> dict[str, Any]:
    """Return a comparison as plain values."""
    return {
        "verdict": joint_verdict(differences),
        "figures": {
            one.figure: {"reference": one.reference, "value": one.value, "margin": one.margin}
            for one in differences
        },
    }


def _described(scored: Scored) -> dict[str, Any]:
    figures = scored.figures.items()
    return {"figures": {k: {"value": one, "interval": scored.interval(k)} for k, one in figures}}


def _learner(data: DeviceData, layout: str, model: Any = None) -> Learner:
    if is_empty(data.train):
        raise TaskError("this device has no training samples yet")
    learner = data.learner(model)
    if learner.layout.digest != layout:
        raise TaskError(
            f"{data.parts.task.name} builds another model than the node trained; undo the edit"
        )
    return learner


def _enough(data: DeviceData) -> int:
    size = data.parts.task.batch_size
    size = size if isinstance(data.train, tuple) else data.train.batch_size(size)
    return steps_enough(count(data.train), size)


def _train(what: str, run: LocalRun) -> Iterator[str]:
    while steps := run.next_steps(_PIECE_STEPS):
        yield f"{what}: step {run.last.steps:,}"
        run.advance(steps)


def _saying[T](line: str, work: Generator[None, None, T]) -> Work[T]:
    while True:
        yield line
        try:
            next(work)
        except StopIteration as end:
            result: T = end.value
            return result
