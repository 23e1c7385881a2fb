"""Has Hugging Face's `Trainer` decide by the swarm's scores.

Its best checkpoint, `EarlyStoppingCallback` and a plateau schedule all read one dict of metrics.
That gets the pooled values after it was logged, and before any callback's `on_evaluate`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sized
from numbers import Real
from typing import Any

from transformers import EarlyStoppingCallback

from p2pfl.integrations.overrides import Overrides
from p2pfl.loop.run.planning import rows_of
from p2pfl.loop.trainer.run import TrainerRun
from p2pfl.loop.trainer.scores import reset_plateau

_TIMES = "_runtime", "_per_second", "_preparation_time"


def follows_scores(scheduler: Any) -> bool:
    """Whether the Trainer steps this scheduler with a score, after each evaluation."""
    metrics = inspect.signature(scheduler.step).parameters.get("metrics")
    return metrics is not None and metrics.default is metrics.empty


class TransformersScores:
    """Acts through the methods that it adds to `overrides`."""

    def __init__(self, trainer: Any, run: TrainerRun, overrides: Overrides) -> None:
        self._trainer = trainer
        self._run = run
        self._monitor = "eval_" + trainer.args.metric_for_best_model.removeprefix("eval_")
        self._is_owed = False  # the others wait for this member's scores
        self._may_decide = True
        run.scores.forget_best = self._forget_best
        overrides.add(trainer, "_evaluate", self._evaluate)
        overrides.add(trainer, "_determine_best_metric", self._decide)
        overrides.add(trainer.callback_handler, "on_evaluate", self._on_evaluate)
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, EarlyStoppingCallback):
                overrides.add(callback, "check_metric_value", self._decide)

    def _evaluate(
        self, method: Callable[..., Any], trial: Any, ignored: Any, skip_scheduler: bool = False
    ) -> Any:
        """One of the Trainer's own evaluations, as opposed to a callback's `trainer.evaluate()`."""
        if not self._run.meets:
            self._run.scores.on_own_score()
            return method(trial, ignored, skip_scheduler)
        self._is_owed, self._may_decide = self._run.is_in_meeting, False
        metrics = method(trial, ignored, skip_scheduler=True)
        self._pool(metrics)  # a subclass may have added the score only now
        if self._monitor not in metrics:
            self._may_decide = True  # the Trainer then says which there are
        elif self._may_decide and follows_scores(scheduler := self._trainer.lr_scheduler):
            scheduler.step(metrics[self._monitor])
        return metrics

    def _on_evaluate(
        self, method: Callable[..., Any], args: Any, state: Any, control: Any, metrics: Any
    ) -> Any:
        self._pool(metrics)
        return method(args, state, control, metrics)

    def _pool(self, metrics: dict[str, Any]) -> None:
        data = self._trainer.eval_dataset
        is_empty = isinstance(data, Sized) and not len(data)
        if not (self._is_owed and (is_empty or self._monitor in metrics)):
            return
        own = {
            name: float(value)
            for name, value in metrics.items()
            if name == self._monitor
            or (name.startswith("eval_") and not name.endswith(_TIMES) and isinstance(value, Real))
        }
        rows = rows_of(self._trainer.callback_handler.eval_dataloader)
        metrics.update(self._run.scores.pool({} if is_empty else own, lambda _: rows))
        self._is_owed, self._may_decide = False, self._run.scores.may_decide

    def _forget_best(self) -> None:
        self._trainer.state.best_metric = None  # which also renews the patience
        reset_plateau(self._trainer.lr_scheduler)

    def _decide(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        is_allowed = not self._run.meets or (self._may_decide and self._run.is_in_meeting)
        return is_allowed and method(*arguments, **options)
