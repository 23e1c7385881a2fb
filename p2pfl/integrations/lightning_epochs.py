"""Has Lightning's `Trainer` follow a run by epochs.

An epoch of Lightning remains one pass through the loader, but gets the number of the swarm's epoch.
So a fast device repeats numbers. A slow one ends a pass with the swarm's epoch, or, where that
would leave out the same rows every time, skips numbers. `global_step` counts the trainer's own
steps, and `max_steps` moves by as much as that is ahead of the position in the plan.
"""

from __future__ import annotations

import math
import sys
from functools import partial
from types import SimpleNamespace
from typing import Any

from lightning.pytorch.callbacks import StochasticWeightAveraging
from torch.utils.data import RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from p2pfl.errors import ConfigError
from p2pfl.integrations.loaders import rows_of
from p2pfl.loop import Swarm
from p2pfl.loop.schedules.schedulers import Scheduler
from p2pfl.loop.trainer_run import TrainerPlan, TrainerRun

_SHUFFLING = RandomSampler, SubsetRandomSampler, WeightedRandomSampler
_COUNTS = "ready", "started", "processed", "completed"


class LightningEpochs:
    """One call of `Trainer.fit`; `SwarmCallback` passes its hooks on.

    Args:
        ahead: as in the checkpoint that the trainer resumes from.

    Attributes:
        ahead: the trainer's own steps, less its position.
        run: from `begin` on.
    """

    def __init__(self, trainer: Any, ahead: int) -> None:
        self.run: TrainerRun
        self._trainer = trainer
        self._max_steps: int = trainer.max_steps
        self._reloads: int = trainer.reload_dataloaders_every_n_epochs
        self._val_check_batches: list[float | None] = []  # the trainer's, while it is replaced
        self._pass_began_at: int | None = None
        self._set_ahead(ahead)  # now, or a fast device's checkpoint may look finished

    def begin(self, name: str | None, options: dict[str, Any], wait_for: int) -> Swarm:
        """Join and wait for the members.

        Raises:
            ConfigError: the trainer cannot follow a swarm.
            RunError: the members have not come.
        """
        trainer, module = self._trainer, self._trainer.lightning_module
        self._plan = plan = self._make_plan()
        options = {"samples": rows_of(trainer.train_dataloader)} | options
        self.run = TrainerRun(
            name, module, trainer.optimizers, options, plan=plan, wait_for=wait_for
        )
        self._scheduled = plan.position if trainer.ckpt_path else 0
        self._schedules = [_take_over(one, module) for one in trainer.lr_scheduler_configs]
        self._follow()
        if self.ahead:
            self._number_epoch(self._next_epoch(), _COUNTS)
        return self.run.swarm

    def show(self) -> None:
        """Put the model to validate or save into the module; the result if the trainer stops."""
        trainer = self._trainer
        if trainer.sanity_checking:
            return
        may_stop = trainer.fit_loop.epoch_progress.current.processed >= (trainer.min_epochs or 0)
        if trainer.should_stop and may_stop and trainer.global_step >= (trainer.min_steps or 0):
            self.run.end()
        self.run.show()

    def close(self) -> None:
        """Give the trainer its own settings back."""
        self._trainer.fit_loop.epoch_loop.max_steps = self._max_steps
        self._restore_validation()
        self._trainer.reload_dataloaders_every_n_epochs = self._reloads

    def _make_plan(self) -> TrainerPlan:
        trainer, epoch_steps = self._trainer, self._epoch_steps()
        _check(trainer, epoch_steps, self._max_steps)
        by_epochs = trainer.max_epochs * epoch_steps
        is_by_epochs = by_epochs > 0 and not 0 <= self._max_steps <= by_epochs
        return TrainerPlan(
            steps=by_epochs if is_by_epochs else self._max_steps,
            epoch_steps=epoch_steps,
            is_by_epochs=is_by_epochs,
            position=trainer.global_step - self.ahead,
            own_steps=trainer.global_step,
        )

    def _epoch_steps(self) -> int:
        steps = self._trainer.num_training_batches / self._trainer.accumulate_grad_batches
        return math.ceil(steps) if math.isfinite(steps) else 0

    # --- steps -----------------------------------------------------------------------------------

    def on_batch_start(self) -> None:
        self.run.put_back()
        self._schedule(self.run.position)

    def on_step(self, loss: Any) -> None:
        trainer, epoch_steps = self._trainer, self._plan.epoch_steps
        self.run.step(loss)
        position = self._follow()
        if self.run.is_over:
            if self.ahead or self.run.swarm.has_shared_result:
                self._end_pass(validates=True)
                if epoch_steps:
                    self._number_epoch(max(position - 1, 0) // epoch_steps, _COUNTS)
            if position < self._plan.steps:  # the run was ended early
                trainer.fit_loop.epoch_loop.max_steps = trainer.global_step
        elif epoch_steps and position // epoch_steps > trainer.current_epoch:
            sampler = getattr(trainer.train_dataloader, "sampler", None)
            if isinstance(sampler, _SHUFFLING) and not trainer.is_last_batch:
                self._end_pass(validates=trainer.check_val_every_n_epoch is not None)

    def _follow(self) -> int:
        position = self.run.position
        self._schedule(position)
        self._set_ahead(self._trainer.global_step - position)
        return position

    def _set_ahead(self, ahead: int) -> None:
        self.ahead = ahead
        if self._max_steps >= 0:
            self._trainer.fit_loop.epoch_loop.max_steps = self._max_steps + ahead

    def _schedule(self, position: int) -> None:
        """Step the schedulers as Lightning would have, alone, up to this step."""
        trainer, epoch_steps = self._trainer, self._plan.epoch_steps
        for step in range(self._scheduled, position):
            epoch, at = divmod(step, epoch_steps or sys.maxsize)
            batches = min((at + 1) * trainer.accumulate_grad_batches, trainer.num_training_batches)
            for scheduler, interval, frequency in self._schedules:
                if interval == "step":
                    is_due = not batches % frequency
                else:
                    is_due = at + 1 == epoch_steps and not (epoch + 1) % frequency
                if is_due:
                    scheduler.step(is_in_turn=True)
            self._scheduled += 1

    # --- epochs ----------------------------------------------------------------------------------

    def on_epoch_start(self) -> None:
        count = self._trainer.fit_loop.epoch_progress.current
        count.completed = count.processed
        self._trainer.reload_dataloaders_every_n_epochs = self._reloads
        if not self._trainer.fit_loop.restarting:  # a pass that is resumed may be shorter
            self._pass_began_at = self._trainer.global_step
        self._check_length(self._epoch_steps())

    def on_epoch_end(self) -> None:
        trainer = self._trainer
        began_at, self._pass_began_at = self._pass_began_at, None
        self._restore_validation()
        if self.run.is_over or not self._plan.epoch_steps:
            return
        if trainer.should_stop and not self.ahead:
            return
        if began_at is not None and not trainer.should_stop:
            self._check_length(trainer.global_step - began_at)
        # `completed` is the number that checkpoints of this epoch still need
        self._number_epoch(number := self._next_epoch(), _COUNTS[:-1])
        if not number:  # in epoch 0, Lightning begins a pass only with a loader that it has loaded
            trainer.reload_dataloaders_every_n_epochs = -1

    def _end_pass(self, *, validates: bool) -> None:
        trainer = self._trainer
        trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
        self._pass_began_at = None
        if validates:  # as at the end of a stream
            self._val_check_batches.append(trainer.val_check_batch)
            trainer.val_check_batch = math.inf

    def _restore_validation(self) -> None:
        if self._val_check_batches:
            self._trainer.val_check_batch = self._val_check_batches.pop()

    def _next_epoch(self) -> int:
        """The swarm's epoch that has the nearest start."""
        steps, epoch_steps = self._plan.steps, self._plan.epoch_steps or sys.maxsize
        return min(
            (self.run.position + (epoch_steps - 1) // 2) // epoch_steps, (steps - 1) // epoch_steps
        )

    def _number_epoch(self, number: int, counts: tuple[str, ...]) -> None:
        count = self._trainer.fit_loop.epoch_progress.current
        shift = number - count.processed
        for name in counts:
            setattr(count, name, getattr(count, name) + shift)

    def _check_length(self, steps: int) -> None:
        if steps != self._plan.epoch_steps:
            raise ConfigError(
                f"SwarmCallback: wait_for= has planned epochs of {self._plan.epoch_steps:,} steps, "
                f"but this one has {steps:,}; keep loader and accumulation the same, or give "
                "members= and steps= instead"
            )


def _take_over(config: Any, module: Any) -> tuple[Scheduler, str, int]:
    """Return a scheduler with its interval and frequency; Lightning no longer steps it."""
    frequency, config.frequency = config.frequency, sys.maxsize
    step = partial(module.lr_scheduler_step, config.scheduler, None)
    by_hook = SimpleNamespace(step=step, scheduler=config.scheduler)
    return Scheduler(by_hook, "lr_scheduler"), config.interval, frequency


def _check(trainer: Any, epoch_steps: int, max_steps: int) -> None:
    if not trainer.lightning_module.automatic_optimization:
        raise ConfigError(
            "SwarmCallback: with manual optimization the steps and rates are your module's, and "
            "cannot follow the swarm; give members= and steps= in place of wait_for="
        )
    if any(isinstance(one, StochasticWeightAveraging) for one in trainer.callbacks):
        raise ConfigError(
            "SwarmCallback: StochasticWeightAveraging sets its own rate and end, which cannot "
            "follow the swarm; give members= in place of wait_for="
        )
    if max_steps < 0 and trainer.max_epochs < 0:
        raise ConfigError("SwarmCallback: wait_for= needs an end; give max_epochs or max_steps")
    by_epoch = any(one.interval == "epoch" for one in trainer.lr_scheduler_configs)
    if not epoch_steps and (trainer.max_epochs >= 0 or by_epoch):
        raise ConfigError(
            "SwarmCallback: wait_for= cannot plan epochs of a loader without a length; give "
            'max_steps in place of max_epochs, and schedulers with "interval": "step"'
        )
    for config in trainer.lr_scheduler_configs:
        if config.reduce_on_plateau:
            raise ConfigError(
                f"SwarmCallback: {type(config.scheduler).__name__} would follow each member's own "
                "scores; with wait_for=, use a schedule by steps or epochs"
            )
