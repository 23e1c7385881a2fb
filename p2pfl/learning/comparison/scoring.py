"""Scores models on a device's test data, in blocks of neighbouring samples.

An interval comes from the spread between blocks (`core/results/blocks.py`). Alternate blocks form
two halves, of which one can choose a model that the other scores.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.results.blocks import BLOCKS_MIN, standard_error
from p2pfl.errors import TaskError
from p2pfl.learning.comparison.paired import LOSS, Difference
from p2pfl.learning.data.data import Data, count, subset
from p2pfl.learning.loaded_task import LoadedTask
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import Evaluation, Learner, State

ACCURACY = "accuracy"

_BLOCKS = 40
_SAMPLES_MAX = 10_000
"""Of more, each block keeps only its first; they tell an accuracy to a point or better."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A whole model.

    Attributes:
        state: its learner's, with the local values.
        steps: that it has taken on this device's data, outside the swarm.
    """

    weights: Vector
    state: State = field(default_factory=dict)
    steps: int = 0


@dataclass(frozen=True, slots=True)
class Scored:
    """A model's evaluation on all test data, and on each block."""

    whole: Evaluation
    blocks: Sequence[Evaluation]

    @property
    def figures(self) -> dict[str, float]:
        """The finite ones by name: accuracy, loss, and the other metrics."""
        found = {name: self.whole.figure(name) for name in (ACCURACY, LOSS)}
        return {k: one for k, one in {**found, **self.whole.metrics}.items() if math.isfinite(one)}

    def interval(self, name: str) -> tuple[float, float] | None:
        """The ends of a figure's 95 % interval; None if it has none."""
        if name == "perplexity" and (ends := self.interval(LOSS)):
            return _perplexity(ends[0]), _perplexity(ends[1])
        if name not in (ACCURACY, LOSS):
            return None
        value, margin = self.whole.figure(name), self._margin(name, self._by_block(name))
        if margin is None:
            return None
        low, high = value - margin, value + margin
        return (max(low, 0.0), min(high, 1.0)) if name == ACCURACY else (low, high)

    def against(self, reference: Scored) -> list[Difference]:
        """Compare the accuracy, the loss and last any `monitor`, block by block."""
        monitor, mode = self.whole.monitor or (LOSS, "min")
        return [
            Difference(
                name,
                reference.figures[name],
                self.figures[name],
                self._margin(name, self._by_block(name) - reference._by_block(name)),
                is_cost=name == monitor != LOSS and mode == "min",
            )
            for name in (*(one for one in (ACCURACY, LOSS) if one != monitor), monitor)
            if name in self.figures and name in reference.figures
        ]

    def _by_block(self, name: str) -> Any:
        return np.array([block.figure(name) for block in self.blocks])

    def _margin(self, name: str, values: Any) -> float | None:
        sizes = np.array([one.samples for one in self.blocks])
        error, blocks = standard_error(np.column_stack([sizes, values]))
        if blocks < BLOCKS_MIN:
            return None
        margin = error * (1.96 + 2.4 / (blocks - 1) + 3 / (blocks - 1) ** 2)  # Student's t
        # equal answers show no spread, yet other rows might differ so often: the rule of three
        return (
            max(margin, 3 / int(sizes[np.isfinite(values)].sum())) if name == ACCURACY else margin
        )


class Scorer:
    """Scores models on some test data.

    Args:
        parts: the task.
        test: has samples.
        learner: evaluates; its own test data are replaced.
        train: that learner's data.

    Raises:
        TaskError: the task's code raised; so may every method.
    """

    def __init__(self, parts: LoadedTask, test: Data, learner: Learner, train: Data) -> None:
        self._parts, self._learner, self._train = parts, learner, train
        with user_errors("test_data()", parts.task.path):
            self._select, units = _units(test, parts.task.eval_batch_size or parts.task.batch_size)
        blocks = np.array_split(np.arange(units), min(units, _BLOCKS))
        self._blocks = [block[: _SAMPLES_MAX // _BLOCKS] for block in blocks]

    @property
    def has_halves(self) -> bool:
        """Whether the data can be divided at all."""
        return len(self._blocks) > 1

    @cached_property
    def _halves(self) -> list[Data]:
        parts = self._blocks[::2], self._blocks[1::2]
        return [self._select(np.concatenate(blocks)) for blocks in parts if blocks]

    def on_halves(self, model: Candidate) -> list[Evaluation]:
        """Evaluate a model on each half."""
        return [self._evaluate(model, half) for half in self._halves]

    def score(self, *models: Candidate) -> Generator[None, None, Scored]:
        """Score one model, or one for each half; it yields wherever other work may come between."""
        halves, blocks = [], []
        for place, half in enumerate(self._halves):
            halves.append(self._evaluate(models[place % len(models)], half))
            yield
        for place, block in enumerate(self._blocks):
            try:
                blocks.append(self._evaluate(models[place % len(models)], self._select(block)))
            except TaskError:  # these samples have passed in their half, so none has a label
                blocks.append(Evaluation(math.nan, None, 0))
            yield
        return Scored(pooled(halves), blocks)

    def _evaluate(self, model: Candidate, test: Data) -> Evaluation:
        learner = self._learner
        with user_errors("evaluation", self._parts.task.path):
            if hasattr(learner, "use_test"):
                learner.use_test(test)
            else:  # a user's learner gets its test data only when it is made
                learner = replace(self._parts, test=test).learner(self._train, 0)
                learner.restore(model.state)
            if learner.has_private:
                return learner.evaluate_kept(model.weights, model.state)
            return learner.evaluate(model.weights)


def pooled(parts: Sequence[Evaluation]) -> Evaluation:
    """Return the evaluation of all samples, from those of their parts."""

    def mean(values: Sequence[float]) -> float:
        return float(np.average(values, weights=[part.samples for part in parts]))

    loss, accuracy = (mean([one.figure(name) for one in parts]) for name in (LOSS, ACCURACY))
    names = [name for name in parts[0].metrics if all(name in part.metrics for part in parts)]
    metrics = {name: mean([part.metrics[name] for part in parts]) for name in names}
    if "perplexity" in metrics:
        metrics["perplexity"] = _perplexity(mean([np.log(p.metrics["perplexity"]) for p in parts]))
    if "rmse" in metrics:
        metrics["rmse"] = math.sqrt(mean([part.metrics["rmse"] ** 2 for part in parts]))
    samples = sum(part.samples for part in parts)
    known = None if math.isnan(accuracy) else accuracy
    return Evaluation(loss, known, samples, metrics, monitor=parts[0].monitor)


def _units(test: Data, batch_size: int) -> tuple[Callable[[Any], Data], int]:
    """Return what selects samples by index, and their number; or batches, if nothing else does."""
    if isinstance(test, tuple):
        return lambda rows: subset(test, rows), count(test)
    from p2pfl.learning.data.loader import Loader

    with suppress(TaskError):
        if test.samples and test.subset(np.arange(1)):
            return lambda rows: test.subset(rows).in_process(), test.samples
    batches = list(test.epoch(batch_size))
    return lambda places: Loader([batches[at] for at in places], list, test.where), len(batches)


def _perplexity(loss: float) -> float:
    return math.exp(min(loss, 700))
