"""Has Lightning's `Trainer` follow a run by epochs.

Its epochs and validations are those of the run's timetable. `global_step` counts the trainer's own
steps, and `max_steps` moves by as much as that is ahead of the position in the plan.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from lightning.pytorch.callbacks import StochasticWeightAveraging

from p2pfl.errors import ConfigError
from p2pfl.integrations.lightning_averages import follow_common_model, is_averaging
from p2pfl.integrations.lightning_passes import LightningPasses, is_stopping
from p2pfl.integrations.lightning_scores import LightningScores, check_members, deciders_of
from p2pfl.integrations.overrides import Overrides, require
from p2pfl.loop import Swarm
from p2pfl.loop.run.planning import rows_of
from p2pfl.loop.schedules.schedulers import Scheduler
from p2pfl.loop.trainer.plan import Timetable, TrainerPlan
from p2pfl.loop.trainer.run import TrainerRun

_COUNTS = "ready", "started", "processed", "completed"


class LightningEpochs:
    """One call of `Trainer.fit`; `SwarmCallback` passes its hooks on.

    Args:
        ahead: as in the checkpoint that the trainer resumes from.

    Attributes:
        ahead: the trainer's own steps, less its position.
        run, scores: from `begin` on.
    """

    def __init__(self, trainer: Any, ahead: int) -> None:
        self.run: TrainerRun
        self.scores: LightningScores | None = None
        self._trainer = trainer
        self._max_steps: int = trainer.max_steps
        self._overrides = Overrides()
        self._follows = False  # the swarm; until it has to, this is the plain trainer
        self._owes_validation = False
        self._set_ahead(ahead)  # now, or a fast device's checkpoint may look finished

    def begin(self, name: str | None, options: dict[str, Any], wait_for: int) -> Swarm:
        """Join and wait for the members.

        Raises:
            ConfigError: the trainer cannot follow a swarm.
            RunError: the members have not come.
        """
        trainer, module = self._trainer, self._trainer.lightning_module
        self._plan = plan = self._make_plan()
        options = {"samples": rows_of(loader := trainer.train_dataloader)} | options
        self.run = TrainerRun(
            name, module, trainer.optimizers, options, plan=plan, wait_for=wait_for, loader=loader
        )
        self._scheduled = plan.position if trainer.ckpt_path else 0
        self._schedules = [
            _take_over(one, module)
            for one in trainer.lr_scheduler_configs
            if not one.reduce_on_plateau
        ]
        overrides = self._overrides
        self._passes = LightningPasses(trainer, plan.epoch_steps, overrides)
        self.scores = LightningScores(trainer, self.run, overrides)
        overrides.add(trainer.fit_loop.epoch_loop, "_should_check_val_fx", self._take_validation)
        overrides.add(trainer.fit_loop.epoch_loop.val_loop, "on_run_start", self._start_validation)
        for callback in filter(is_averaging, trainer.callbacks):
            follow_common_model(callback, self.run, overrides)
        self._follow()
        if self._follows:
            self._number_epoch(self._next_epoch(), _COUNTS)
        return self.run.swarm

    def show(self) -> None:
        """Put the model to validate or save into the module; the result if the trainer stops."""
        if self._trainer.sanity_checking:
            return
        if is_stopping(self._trainer) and not self.run.is_in_meeting:  # a score is of that model
            self.run.end()
        self.run.show()

    def close(self) -> None:
        """Give the trainer its own settings back."""
        self._trainer.fit_loop.epoch_loop.max_steps = self._max_steps
        self._overrides.undo()
        if self.scores:
            self.scores.close()

    def _make_plan(self) -> TrainerPlan:
        trainer, epoch_steps = self._trainer, self._epoch_steps()
        _check(trainer, epoch_steps, self._max_steps)
        by_epochs = trainer.max_epochs * epoch_steps
        is_by_epochs = by_epochs > 0 and not 0 <= self._max_steps <= by_epochs
        steps = by_epochs if is_by_epochs else self._max_steps
        return TrainerPlan(
            steps=steps,
            epoch_steps=epoch_steps,
            is_by_epochs=is_by_epochs,
            position=trainer.global_step - self.ahead,
            own_steps=trainer.global_step,
            timetable=Timetable(steps, epoch_steps, _validation_steps(trainer, epoch_steps)),
            decides_at=self._decides_at if deciders_of(trainer) else None,
        )

    def _epoch_steps(self) -> int:
        steps = self._trainer.num_training_batches / self._trainer.accumulate_grad_batches
        return math.ceil(steps) if math.isfinite(steps) else 0

    # --- steps -----------------------------------------------------------------------------------

    def on_batch_start(self) -> None:
        self.run.before_batch()
        if self.scores:
            self.scores.after_meeting()

    def on_step(self, loss: Any) -> None:
        trainer, run = self._trainer, self.run
        run.step(loss)
        self._follow()
        if self._follows:
            self._follow_timetable()
        has_epochs_left = trainer.current_epoch + 1 < trainer.max_epochs
        if run.is_over and (run.position < self._plan.steps or has_epochs_left):
            trainer.fit_loop.epoch_loop.max_steps = trainer.global_step

    def _follow(self) -> None:
        run = self.run
        self._schedule(run.position)
        self._set_ahead(self._trainer.global_step - run.position)
        self._follows |= run.has_company or bool(self.ahead)
        self._passes.is_endless = self._follows and bool(run.timetable.epoch_steps)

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

    # --- validations -----------------------------------------------------------------------------

    def _follow_timetable(self) -> None:
        run, table = self.run, self.run.timetable
        steps = run.passed[-1:] if run.is_in_meeting else run.passed
        is_due = any(self._validates_at(table, step) for step in steps)
        self._owes_validation = run.is_over or (is_due and run.is_in_meeting == run.meets)
        ends = [step for step in steps if _ends_epoch(table, step)]
        if run.is_over or ends:
            self._passes.end_epoch()
        if table.epoch_steps and steps:
            step = ends[-1] if ends and not run.is_over else steps[-1]
            self._number_epoch(self._epoch_after(step - 1), _COUNTS)

    def _validates_at(self, table: Timetable, step: int) -> bool:
        """Whether the plain trainer with this timetable would validate after so many steps."""
        epochs = self._trainer.check_val_every_n_epoch
        if epochs is None or not table.epoch_steps:
            return table.ends_interval(step)
        epoch, at = divmod(step - 1, table.epoch_steps)
        return not (epoch + 1) % epochs and table.ends_interval(at + 1)

    def _decides_at(self, table: Timetable, step: int) -> bool:
        """Callbacks and schedulers also decide at the end of an epoch that has no validation."""
        return _ends_epoch(table, step) or self._validates_at(table, step)

    def _take_validation(self, by_own_count: Callable[[Any], bool], fetcher: Any) -> bool:
        is_owed, self._owes_validation = self._owes_validation, False
        if not (is_owed or (self._follows and self.run.timetable.every)):
            return by_own_count(fetcher)
        if is_owed and self.scores:
            self.scores.before_validation()
        return bool(self._trainer.enable_validation) and (is_owed or is_stopping(self._trainer))

    def _start_validation(self, start: Callable[[], None]) -> None:
        """Lightning notes the layers' modes here to restore them, so they must not be frozen."""
        self.run.release_norms()
        start()

    # --- epochs ----------------------------------------------------------------------------------

    def on_epoch_start(self) -> None:
        count = self._trainer.fit_loop.epoch_progress.current
        count.completed = count.processed
        self._passes.check_length(self._epoch_steps())

    def on_epoch_end(self) -> None:
        if self.run.timetable.epoch_steps and not (self.run.is_over or is_stopping(self._trainer)):
            # `completed` is the number that checkpoints of this epoch still need
            self._number_epoch(self._next_epoch(), _COUNTS[:-1])

    def _next_epoch(self) -> int:
        """A plain trainer that has resumed may be off by some steps, and takes the nearest."""
        slack = 0 if self._follows else (self._plan.epoch_steps - 1) // 2
        return self._epoch_after(self.run.reached + slack)

    def _epoch_after(self, steps: int) -> int:
        """Another member may plan more epochs, which must not stop this trainer."""
        table, most = self.run.timetable, int(self._trainer.max_epochs)
        number = min(steps, table.steps - 1) // (table.epoch_steps or sys.maxsize)
        return min(number, most - 1) if most > 0 else number

    def _number_epoch(self, number: int, counts: tuple[str, ...]) -> None:
        count = self._trainer.fit_loop.epoch_progress.current
        shift = number - count.processed
        for name in counts:
            setattr(count, name, getattr(count, name) + shift)


def _ends_epoch(table: Timetable, step: int) -> bool:
    return bool(table.epoch_steps) and not step % table.epoch_steps


def _validation_steps(trainer: Any, epoch_steps: int) -> float:
    """The steps between two validations; 0 if they go by the clock, or by the ends of a stream."""
    batches = trainer.val_check_batch
    if not trainer.enable_validation or batches == trainer.num_training_batches:
        return float(epoch_steps)
    if batches in (None, math.inf):
        return 0.0
    if epoch_steps and trainer.check_val_every_n_epoch is None:  # a pass may end with a short step
        return float(batches * epoch_steps / trainer.num_training_batches)
    return float(batches / trainer.accumulate_grad_batches)


def _take_over(config: Any, module: Any) -> tuple[Scheduler, str, int]:
    """Return a scheduler with its interval and frequency; Lightning no longer steps it."""
    frequency, config.frequency = config.frequency, sys.maxsize
    step = partial(module.lr_scheduler_step, config.scheduler, None)
    by_hook = SimpleNamespace(step=step, scheduler=config.scheduler)
    return Scheduler(by_hook, "lr_scheduler"), config.interval, frequency


def _check(trainer: Any, epoch_steps: int, max_steps: int) -> None:
    require(trainer.fit_loop, "_can_stop_early")
    require(trainer.fit_loop.epoch_loop, "_should_check_val_fx")
    for callback in filter(is_averaging, trainer.callbacks):
        require(callback, "_average_model")
    check_members(trainer)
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
        is_by_steps = config.reduce_on_plateau and config.interval == "step"
        is_validated = trainer.enable_validation and config.frequency == trainer.val_check_batch
        if is_by_steps and not is_validated:
            raise ConfigError(
                f"SwarmCallback: {type(config.scheduler).__name__} gets the swarm's score only at "
                'a validation; give it "interval": "epoch", or val_check_interval as "frequency"'
            )
