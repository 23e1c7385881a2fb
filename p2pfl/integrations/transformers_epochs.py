"""Has Hugging Face's `Trainer` follow a run by epochs.

`global_step` goes on counting the trainer's own steps, since it divides its loss by them. The rate,
`state.epoch`, the end, and when to log, evaluate and save follow the position in the plan. A
trainer that decides by its scores evaluates and saves in the meetings of its run instead.
"""

from __future__ import annotations

import copy
import math
from functools import partial
from typing import Any

from transformers import DefaultFlowCallback, TrainerControl
from transformers.trainer_utils import has_length

from p2pfl.errors import ConfigError
from p2pfl.integrations.open_end import calling_trainer, is_open
from p2pfl.integrations.overrides import Overrides, require
from p2pfl.integrations.transformers_scores import TransformersScores, follows_scores
from p2pfl.loop.run.planning import rows_of
from p2pfl.loop.schedules.schedulers import Scheduler
from p2pfl.loop.trainer.plan import Timetable, TrainerPlan
from p2pfl.loop.trainer.run import TrainerRun

_FLAGS = "should_log", "should_evaluate", "should_save", "should_training_stop"
_SAVED_AS = "p2pfl"
_FLOW: Any = DefaultFlowCallback()


class TransformersEpochs:
    """One call of `Trainer.train`; `SwarmCallback` passes its hooks on.

    Raises:
        ConfigError: the trainer cannot follow a swarm.
        RunError: the members have not come.
    """

    def __init__(
        self,
        name: str | None,
        options: dict[str, Any],
        wait_for: int,
        args: Any,
        state: Any,
        given: dict[str, Any],
    ) -> None:
        loader = given["train_dataloader"]
        self._batches = len(loader) if has_length(loader) else 0
        self._scheduler, self._optimizer = given["lr_scheduler"], given["optimizer"]
        trainer, plan = calling_trainer(), _make_plan(args, state, self._batches)
        _check(trainer, plan, self._scheduler)
        self._follower: Scheduler | None = None
        if not follows_scores(self._scheduler):
            self._follower = Scheduler(self._scheduler, "lr_scheduler")
            self._follower.position = plan.position
        options = {"samples": rows_of(loader)} | options
        self.run = TrainerRun(
            name,
            given["model"],
            self._optimizer,
            options,
            plan=plan,
            wait_for=wait_for,
            loader=loader,
        )
        self._position = self._epoch_ended_at = self.run.position
        self._before_step: tuple[Any, list[dict[str, Any]]]
        self._overrides = Overrides()
        if plan.decides_at:
            TransformersScores(trainer, self.run, self._overrides)

    def close(self) -> None:
        """Give the trainer its own methods back."""
        self._overrides.undo()

    def on_step_begin(self, state: Any) -> None:
        self.run.before_batch()
        position = self.run.position
        self._schedule(position)
        # so that a request to stop is another callback's, and not the trainer's own count
        state.max_steps = state.global_step + self.run.plan.steps - position

    def on_optimizer_step(self) -> None:
        """The trainer is about to step its scheduler, which may have to be undone."""
        groups = [
            {key: value for key, value in group.items() if key not in ("params", "param_names")}
            for group in self._optimizer.param_groups
        ]
        self._before_step = copy.deepcopy((self._scheduler.state_dict(), groups))

    def on_step_end(self, args: Any, state: Any, control: Any, loss: Any) -> None:
        run, plan = self.run, self.run.plan
        _clear(control, _FLOW.on_step_end(args, state, TrainerControl()))
        state.max_steps = plan.steps
        run.step(loss)
        before, self._position = self._position, run.position
        self._follow_step()
        self._note_position(args, state)
        planned, due = copy.copy(state), TrainerControl()
        last = plan.steps if run.is_over else self._position
        for planned.global_step in range(before + 1, last + 1):
            _FLOW.on_step_end(args, planned, due)
        control.should_training_stop |= run.is_over
        # at the end of a pass or of the training, the trainer ends an epoch by itself
        ends_epoch = control.should_training_stop or not state.global_step % (plan.epoch_steps or 1)
        if not ends_epoch and self._take_epoch_end():
            _FLOW.on_epoch_end(args, state, due)
        if run.meets:
            self._follow_meeting(args, state, due)
        for flag in _FLAGS:
            setattr(control, flag, getattr(control, flag) or getattr(due, flag))
        self._prepare(control)

    def _follow_meeting(self, args: Any, state: Any, due: Any) -> None:
        """Evaluate in meetings only, and save there too, so that the best score has its file."""
        run = self.run
        due.should_evaluate = run.is_in_meeting
        if evaluations := _evaluations_per_save(args, state):
            is_due = run.is_over or not round(run.reached / run.timetable.every) % evaluations
            due.should_save = run.is_in_meeting and is_due

    def on_epoch_end(self, args: Any, state: Any, control: Any) -> None:
        if self.run.plan.epoch_steps and not control.should_training_stop:
            if control.should_epoch_stop:
                raise ConfigError(
                    "SwarmCallback: wait_for= plans whole epochs, but a callback has set "
                    "should_epoch_stop; give the trainer a shorter data set instead"
                )
            if not self._take_epoch_end():
                _clear(control, _FLOW.on_epoch_end(args, state, TrainerControl()))
        if self.run.is_in_meeting or (self.run.meets and not control.should_training_stop):
            control.should_evaluate &= args.eval_strategy != "epoch"
            control.should_save &= not args.eval_strategy == args.save_strategy == "epoch"
        self._prepare(control)

    def _prepare(self, control: Any) -> None:
        if control.should_training_stop and not self.run.is_in_meeting:  # a score is of that model
            self.run.end()
        if control.should_evaluate or control.should_save:
            self.run.show()

    def _take_epoch_end(self) -> bool:
        """Whether an epoch of the swarm has ended since the previous call."""
        before, self._epoch_ended_at = self._epoch_ended_at, self._position
        epoch_steps = self.run.plan.epoch_steps
        return self._position // epoch_steps > before // epoch_steps

    def _note_position(self, args: Any, state: Any) -> None:
        """Write it where logs and checkpoints take it from, unless it is the trainer's count."""
        state.stateful_callbacks.pop(_SAVED_AS, None)
        if self._position == state.global_step:
            return
        state.stateful_callbacks[_SAVED_AS] = {"position": self._position}
        if self._batches:
            epochs, steps = divmod(self._position, self.run.plan.epoch_steps)
            state.epoch = epochs + steps * args.gradient_accumulation_steps / self._batches

    def _follow_step(self) -> None:
        if self._follower is None:
            return
        if self._position > self._follower.position:
            self._follower.position += 1
            self._schedule(self._position)
            return
        saved, groups = self._before_step
        self._scheduler.load_state_dict(saved)
        for group, values in zip(self._optimizer.param_groups, groups, strict=True):
            group.update(values)

    def _schedule(self, position: int) -> None:
        while self._follower and self._follower.position < position:
            self._follower.step(is_in_turn=False)


def _clear(control: Any, own: Any) -> None:
    """Take back what the trainer has decided by its own count of steps or passes."""
    for flag in _FLAGS:
        if getattr(own, flag):
            setattr(control, flag, False)


def _make_plan(args: Any, state: Any, batches: int) -> TrainerPlan:
    steps, epoch_steps = int(state.max_steps), math.ceil(batches / args.gradient_accumulation_steps)
    if args.eval_strategy == "steps":
        timetable = Timetable(steps, 0, float(state.eval_steps))
    else:
        timetable = Timetable(steps, epoch_steps, float(epoch_steps))
    # the Trainer sets that metric for `load_best_model_at_end` and for a plateau schedule
    decides = args.metric_for_best_model is not None and args.eval_strategy != "no"
    return TrainerPlan(
        steps=steps,
        epoch_steps=epoch_steps,
        is_by_epochs=args.max_steps <= 0,
        position=state.stateful_callbacks.get(_SAVED_AS, {}).get("position", state.global_step),
        own_steps=state.global_step,
        timetable=timetable,
        decides_at=partial(_evaluates_at, args.eval_delay or 0) if decides else None,
    )


def _evaluates_at(delay: float, table: Timetable, step: int) -> bool:
    return table.ends_interval(step) and step >= delay * (table.epoch_steps or 1)


def _evaluations_per_save(args: Any, state: Any) -> int:
    """Return 0 if the trainer saves at other points than it evaluates."""
    if args.save_strategy != args.eval_strategy:
        return 0
    if args.save_strategy != "steps":
        return 1
    # An argument below 1 is a share of the run. The state has both in steps, but rounded up.
    given = args if max(args.save_steps, args.eval_steps) < 1 else state
    ratio: float = given.save_steps / given.eval_steps
    return round(ratio) if math.isclose(ratio, round(ratio)) else 0


def _check(trainer: Any, plan: TrainerPlan, scheduler: Any) -> None:
    if trainer is None or (plan.epoch_steps and not is_open(trainer)):
        raise ConfigError(
            "SwarmCallback: wait_for= could not lift the trainer's limit on epochs; pass the "
            "callback as Trainer(callbacks=[...])"
        )
    if plan.decides_at:
        require(trainer, "_evaluate", "_determine_best_metric")
    if plan.position >= plan.steps:
        raise ConfigError(
            f"SwarmCallback: this checkpoint has all {plan.steps:,} steps of the run behind it; "
            "leave out resume_from_checkpoint, or raise max_steps or num_train_epochs"
        )
    if type(scheduler).__name__ == "LayerWiseDummyScheduler":
        raise ConfigError(
            "SwarmCallback: the rates of a layer-wise optimizer cannot follow the swarm; choose "
            "another optim, or give members= in place of wait_for="
        )
