"""Has Lightning's `Trainer` decide by the swarm's scores.

Whatever has a `monitor` reads it from `trainer.callback_metrics`. In a meeting, that holds the
pooled values, from before any `on_validation_end`. Loggers and the progress bar keep the own ones.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.utilities import CombinedLoader

from p2pfl.integrations.overrides import Overrides, require
from p2pfl.loop.run.planning import rows_of
from p2pfl.loop.trainer.run import TrainerRun
from p2pfl.loop.trainer.scores import reset_plateau, worst_score

_COUNTS = "step", "global_step", "epoch"
"""A checkpoint monitors these to keep the latest few."""


def check_members(trainer: Any) -> None:
    """Raise a `ConfigError` if Lightning lacks a private member that this file would use."""
    for one in trainer.callbacks:
        if isinstance(one, ModelCheckpoint) and one.monitor:
            require(one, "_every_n_train_steps", "_train_time_interval")
            require(one, "_save_topk_checkpoint", "_monitor_candidates")
        elif isinstance(one, EarlyStopping):
            require(one, "_run_early_stopping_check")
    if deciders_of(trainer):
        require(trainer, "_logger_connector")
        require(trainer._logger_connector, "_callback_metrics")
        validation = trainer.fit_loop.epoch_loop.val_loop
        require(validation, "_on_evaluation_start", "_on_evaluation_end", "_results")


def deciders_of(trainer: Any) -> list[Any]:
    """Return the callbacks and the configurations of schedulers that go by a score."""
    callbacks = [
        one
        for one in trainer.callbacks
        if isinstance(getattr(one, "monitor", None), str)
        and one.monitor not in _COUNTS
        and (trainer.enable_validation or not _saves_at_own_times(one))
    ]
    return callbacks + [one for one in trainer.lr_scheduler_configs if one.reduce_on_plateau]


def _saves_at_own_times(callback: Any) -> bool:
    return isinstance(callback, ModelCheckpoint) and bool(
        callback._every_n_train_steps or callback._train_time_interval
    )


class _Metrics(dict[str, Any]):
    """Lightning updates its metrics with the own values at every reading."""

    def __init__(self, metrics: dict[str, Any]) -> None:
        super().__init__(metrics)
        self.pooled: dict[str, Any] = {}

    def update(self, *others: Any, **named: Any) -> None:
        super().update(*others, **named)
        super().update(self.pooled)


class LightningScores:
    """Acts through the methods that it adds to `overrides`.

    Attributes:
        own: this member's scores of the latest validation that was pooled.
    """

    def __init__(self, trainer: Any, run: TrainerRun, overrides: Overrides) -> None:
        self.own: dict[str, float] = {}
        self._trainer = trainer
        self._run = run
        self._deciders = deciders_of(trainer)
        self._plateaus = [one for one in trainer.lr_scheduler_configs if one.reduce_on_plateau]
        self._metrics = _Metrics(trainer.callback_metrics)
        self._before_validation: dict[str, Any] = {}
        if not self._deciders:
            return
        trainer._logger_connector._callback_metrics = self._metrics
        run.scores.forget_best = self._forget_best
        loop = trainer.fit_loop.epoch_loop
        overrides.add(loop.val_loop, "_on_evaluation_start", self._on_validation_start)
        overrides.add(loop.val_loop, "_on_evaluation_end", self._on_validation_end)
        overrides.add(loop, "update_lr_schedulers", self._step_plateaus)
        for one in self._deciders:
            if isinstance(one, EarlyStopping):
                overrides.add(one, "_run_early_stopping_check", partial(self._decide, one))
            elif isinstance(one, ModelCheckpoint):
                overrides.add(one, "_save_topk_checkpoint", partial(self._save, one))

    def after_meeting(self) -> None:
        """Let new values replace the pooled ones."""
        self._metrics.pooled = {}

    def close(self) -> None:
        """Leave the last scores to the script, as a plain dict."""
        if self._deciders:
            self._trainer._logger_connector._callback_metrics = dict(self._metrics)

    # --- pooling ---------------------------------------------------------------------------------

    def before_validation(self) -> None:
        """Go by the others' scores if Lightning is about to skip a validation for lack of rows."""
        trainer = self._trainer
        has_rows = trainer.enable_validation and not trainer.fit_loop.epoch_loop.val_loop.skip
        if has_rows or not self._run.is_in_meeting:
            return
        self._pool((), [])
        if not self._metrics.pooled:  # nobody validates
            return
        for one in self._deciders:
            if isinstance(one, EarlyStopping | ModelCheckpoint):
                one.on_validation_end(trainer, trainer.lightning_module)
            if isinstance(one, ModelCheckpoint) and not trainer.is_last_batch:
                # without rows, Lightning would save only at the end of an epoch
                one._save_topk_checkpoint(trainer, one._monitor_candidates(trainer))
        self._decide_for_intervals()

    def _on_validation_start(self, method: Callable[[], None]) -> None:
        self._before_validation = dict(self._trainer.callback_metrics)
        method()

    def _on_validation_end(self, method: Callable[[], None]) -> None:
        trainer, before = self._trainer, self._before_validation
        if self._run.is_in_meeting:
            new = [
                key for key, one in trainer.callback_metrics.items() if one is not before.get(key)
            ]
            self.own = self._pool(new, trainer.val_dataloaders)
        method()
        if self._run.is_in_meeting:
            self._decide_for_intervals()

    def _pool(self, names: Collection[str], loaders: Any) -> dict[str, float]:
        """Replace these metrics by the swarm's, and return the own ones."""
        metrics = self._metrics
        own = {name: float(metrics[name]) for name in names if name not in _COUNTS}
        loaders = loaders if isinstance(loaders, CombinedLoader) else CombinedLoader(loaders)
        rows = partial(self._rows_behind, list(map(rows_of, loaders.flattened)))
        for name, value in self._run.scores.pool(own, rows).items():
            metrics.pooled[name] = torch.tensor(value, device=self._trainer.lightning_module.device)
        metrics.update()
        return own

    def _rows_behind(self, rows: list[int], name: str) -> int:
        """Return the rows of the loader in whose steps a metric was logged, or else of all."""
        for result in self._trainer.fit_loop.epoch_loop.val_loop._results.values():
            meta, index = result.meta, result.meta.dataloader_idx
            suffix = f"/dataloader_idx_{index}" if meta.add_dataloader_idx else ""
            if index is not None and name in (meta.name + suffix, f"{meta.name}_epoch{suffix}"):
                return rows[int(index)]
        return sum(rows)

    # --- deciding --------------------------------------------------------------------------------

    def _forget_best(self) -> None:
        for one in self._deciders:
            if isinstance(one, EarlyStopping):
                one.best_score = torch.tensor(worst_score(one.mode))
            elif isinstance(one, ModelCheckpoint):
                worst = torch.tensor(worst_score(one.mode))
                one.best_k_models = dict.fromkeys(one.best_k_models, worst)
        for one in self._plateaus:
            reset_plateau(one.scheduler)

    def _may_decide(self, monitor: str) -> bool:
        run, trainer = self._run, self._trainer
        if not run.meets:
            run.scores.on_own_score()
            return True
        if not run.is_in_meeting:
            return False
        if monitor not in trainer.callback_metrics:
            # Lightning is to complain of that, unless a restart has only missed the validation
            return bool(self.own) or not trainer.enable_validation
        if monitor not in self.own and monitor not in self._metrics.pooled:
            self._pool([monitor], trainer.train_dataloader)
        return run.scores.may_decide

    def _decide(self, callback: Any, method: Callable[[Any], None], trainer: Any) -> None:
        if self._may_decide(callback.monitor):
            method(trainer)

    def _save(self, callback: Any, method: Callable[..., None], trainer: Any, found: Any) -> None:
        is_put_off = self._run.meets and _saves_at_own_times(callback)
        if not is_put_off and self._may_decide(callback.monitor):
            method(trainer, found | self._metrics.pooled)

    def _step_plateaus(
        self, method: Callable[..., None], interval: str, update_plateau_schedulers: bool
    ) -> None:
        if not update_plateau_schedulers or (self._run.meets and interval == "step"):
            return
        if all(self._may_decide(one.monitor) for one in self._plateaus if one.interval == interval):
            method(interval, update_plateau_schedulers)

    def _decide_for_intervals(self) -> None:
        """What would go by this member's own steps or clock decides after each validation."""
        trainer = self._trainer
        for one in self._plateaus:
            if one.interval == "step" and self._may_decide(one.monitor):
                trainer.lightning_module.lr_scheduler_step(
                    one.scheduler, self._metrics[one.monitor]
                )
        for one in filter(_saves_at_own_times, self._deciders):
            if self._may_decide(one.monitor):
                type(one)._save_topk_checkpoint(one, trainer, one._monitor_candidates(trainer))
