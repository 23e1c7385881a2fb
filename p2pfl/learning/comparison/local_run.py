"""Trains a model on one device's data, and chooses where to stop.

The training rows cannot choose, since the swarm's model knows them. So each half of the test data
chooses the model that the other half scores (cross-fitting), and no row scores its own choice. The
model that is handed out is the choice of both halves together.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import dataclass

from p2pfl.errors import LearnerError
from p2pfl.learning.comparison.scoring import Candidate, Scored, Scorer, pooled
from p2pfl.ports import Evaluation, Learner

_PASSES = 100
"""Over the rows. On six tables, further ones gained nothing or overfitted."""
_ENOUGH_MIN, _ENOUGH_MAX = 1000, 100_000
_FIRST_LOOK = 10
"""The steps between two looks at the test data; later, a quarter of those taken so far."""


def steps_enough(samples: int, batch_size: int) -> int:
    """The steps after which a model has learnt what its samples can teach; 0 samples: a stream."""
    if not samples:
        return _ENOUGH_MAX
    return min(max(_PASSES * samples // batch_size, _ENOUGH_MIN), _ENOUGH_MAX)


@dataclass
class _Choice:
    """The best model by some test rows; once it is settled, other rows cannot reopen it."""

    model: Candidate
    score: Evaluation
    is_settled: bool = False


class LocalRun:
    """Takes local steps from a model; drive it by `advance`, as long as there are `next_steps`.

    Args:
        learner: has the local values of `start`, and a new optimizer.
        limit: the most steps.
        scorer: its test data choose the model; without one, the last is taken.
        patience: the search ends after so many steps without a gain, or as many as came before the
            last gain if that is more. With None, all steps are taken.

    Attributes:
        last: the present model.
    """

    def __init__(
        self,
        learner: Learner,
        start: Candidate,
        limit: int,
        scorer: Scorer | None = None,
        patience: int | None = None,
    ) -> None:
        self.learner, self.last = learner, start
        self._limit, self._patience = limit, patience
        self._scorer = scorer if scorer is not None and scorer.has_halves else None
        self._choices: list[_Choice] = []
        self._looks_at = limit
        self._look()

    @property
    def best(self) -> Candidate:
        """The model to hand out."""
        return self._choices[-1].model if self._choices else self.last

    @property
    def was_cut_short(self) -> bool:
        """Whether the last step that the limit allowed has still brought a gain."""
        return bool(self._choices) and self.best.steps >= self._limit

    def next_steps(self, most: int) -> int:
        """The steps that the next `advance` should take; 0 once the run is over."""
        if self._choices and all(choice.is_settled for choice in self._choices):
            return 0
        return min(most, min(self._looks_at, self._limit) - self.last.steps)

    def advance(self, steps: int) -> None:
        """Take so many steps.

        Raises:
            LearnerError: training became non-finite, unless it had gained before and may stop.
            TaskError: the task's code raised.
        """
        last, learner = self.last, self.learner
        try:
            update = learner.step(last.weights, steps, None)
        except LearnerError:
            if self._patience is None or not (self._choices and self.best.steps):
                raise
            self._limit = last.steps
            return
        state = learner.state_without_moments()
        self.last = Candidate(last.weights + update.delta, state, last.steps + update.steps)
        if learner.awaits_batch:  # the stream has no more for now
            self._limit = self.last.steps
        if self.last.steps >= min(self._looks_at, self._limit):
            self._look()

    def score(self, scorer: Scorer) -> Generator[None, None, Scored]:
        """Score the result, each half of the test data on the choice of the other."""
        if not (self._choices and self.best.steps):  # the start owes nothing to these rows
            return scorer.score(self.best)
        return scorer.score(self._choices[1].model, self._choices[0].model)

    def _look(self) -> None:
        if self._scorer is None:
            return
        last = self.last
        halves = self._scorer.on_halves(last)
        scores = [*halves, pooled(halves)]
        self._choices = self._choices or [_Choice(last, score) for score in scores]
        for choice, score in zip(self._choices, scores, strict=True):
            if choice.is_settled:
                continue
            if _is_better(score, choice.score):
                choice.model, choice.score = last, score
            waited = last.steps - choice.model.steps
            choice.is_settled = waited >= max(self._patience or math.inf, choice.model.steps)
        self._looks_at = last.steps + max(_FIRST_LOOK, last.steps // 4)


def _is_better(new: Evaluation, old: Evaluation) -> bool:
    """Judge by the user's figure; any number is better than none."""
    return math.isfinite(new.merit) and not new.merit <= old.merit
