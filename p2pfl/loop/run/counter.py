"""Counts a script's batches into the progress of its run, and keeps its schedulers there.

`epochs.py`, `steps.py` and the trainers stand on it. Each decides what its script does next from
the *position*: the swarm's progress, in batches of this member's plan. Alone, that is the script's
own count. A *turn* is a point at which the plain script would step its schedulers.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Protocol

from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.start import OF_EPOCHS
from p2pfl.loop.protocol import CloseCause
from p2pfl.loop.run.planned import Lifecycle
from p2pfl.loop.run.step_notes import StepNotes
from p2pfl.loop.schedules.schedules import Schedules
from p2pfl.ports import pack_json, unpack_json

if TYPE_CHECKING:
    from p2pfl.loop.watching.activity import Activity

log = logging.getLogger(__name__)


class Batches(Protocol):
    """Hands a script its work, and so knows how much of it a step has done."""

    @property
    def uncounted(self) -> int:
        """The batches that the script is done with, but that no step has counted yet."""
        ...

    def take_trained(self) -> int:
        """Return the batches that the present step stands for."""
        ...

    def after_shared(self) -> None:
        """Take note that the step is complete; this may end the run."""
        ...


class Counter:
    """All methods run in the script's thread.

    Attributes:
        steps: of the script's optimizer, in this process.
        batches: hands the script its work, once its loop has begun.
        activity: watches a torch script.
    """

    def __init__(
        self, lifecycle: Lifecycle, learner: LoopLearner, schedules: Schedules, notes: StepNotes
    ) -> None:
        self.lifecycle = lifecycle
        self.plan = lifecycle.run.plan
        self.schedules = schedules
        self.steps = 0
        self.activity: Activity | None = None
        self._learner = learner
        self._run = lifecycle.run
        self._board = lifecycle.run.meetings.board
        self._notes = notes
        self.batches: Batches | None = None
        self._value = self._shown = 0
        self._trainable_at_start: list[bool] = []
        if learner.contract is not None:
            from p2pfl.loop.watching.activity import Activity

            self.activity = Activity(learner.contract, tells_turns=schedules.has_each_step)
            learner.contract.steps.listeners.append(self)

    def count_steps(self, steps: int, rate: float) -> None:
        """Add the batches behind these optimizer steps to the progress, and step the schedulers."""
        began_at = self._value
        self.count(self.batches.take_trained() if self.batches else 0)
        self.steps += steps
        if not self.lifecycle.has_ended:
            self.on_turn(steps)
            self.note_schedules()
            self._notes.on_step(began_at, rate)

    def count(self, batches: int) -> None:
        """Add batches of this member to the progress; under a quota, all that it was given."""
        if self._run.quota is not None:
            self._run.quota.count()
        elif batches:
            self._run.progress.count(batches, is_one_step=True)

    def take_batch(self) -> bool:
        """Call before the script gets a batch; False if its quota has none left."""
        if self._run.quota is None or self.lifecycle.has_ended:
            return True
        with self.lifecycle.checked():
            return self.lifecycle.pacing.take_batch()

    @property
    def left(self) -> float:
        """The batches that its quota still allows; infinite without one."""
        return math.inf if self._run.quota is None else self._run.quota.left

    # --- where the run stands --------------------------------------------------------------------

    @property
    def value(self) -> int:
        """The progress; it never falls, nor lags behind a member that waits in a meeting."""
        self._value = max(self._value, self._run.value, self._board.latest_progress)
        if self._run.quota is not None:  # so that its batches last exactly until its last epoch
            self._value = max(self._value, self._run.quota.value)
        return self._value

    @property
    def position(self) -> int:
        """That value, in batches of this member's plan."""
        return self.value * self.plan.batches // DONE

    @property
    def has_waited(self) -> bool:
        """At the start, whether this member is one of those that begin the run together."""
        run = self._run
        return len(run.progress.work) <= run.members_needed and not run.is_resumed

    @property
    def progress(self) -> float:
        """See `Swarm.progress`."""
        # in whole batches, so that it is rounded as the plain script's `step / steps`
        done = (
            self.batches.uncounted if self.batches and self.is_alone and not self._run.quota else 0
        )
        self._shown = max(self._shown, self.position + done)  # `done` is gone once a member comes
        return min(self._shown / self.plan.batches, 1.0)

    @property
    def is_progress_read(self) -> bool:
        """Whether the script has looked at `progress` since the run began."""
        return self._shown > 0

    @property
    def is_alone(self) -> bool:
        """Whether the run has no other member."""
        return not self._run.progress.others

    @property
    def is_cut_short(self) -> bool:
        """Whether the run ends here, whatever is left of it."""
        return self.lifecycle.has_ended or (self.lifecycle.is_over and self._run.value < DONE)

    @property
    def next_meeting(self) -> int:
        """The first position at which the others may still wait for this member; -1 if unknown."""
        board = self._board
        is_missed = board.missed_point == board.latest_point >= 0
        return board.latest_point * self.plan.batches // DONE + is_missed

    def reach(self, position: int, *, has_skipped: bool = False, may_meet: bool = True) -> None:
        """Have this position name the script's next meetings; nobody waits for it at earlier ones.

        Args:
            has_skipped: it has left out positions at which it might have met.
            may_meet: all members come to this position.
        """
        point = -(-position * DONE // self.plan.batches)
        self.lifecycle.own.follow_load()
        if may_meet and self.lifecycle.place.meetings:
            self.note("meets", True)
        self.lifecycle.place.reach(point, has_skipped=has_skipped, may_meet=may_meet)

    # --- schedules -------------------------------------------------------------------------------

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        activity = self.activity
        assert activity is not None
        self._notes.before_step()
        self.lifecycle.own.follow_load()
        if self.batches and not self.schedules.is_counted and not self.lifecycle.has_ended:
            self.schedules.before_first_step(
                min(self.position, self.plan.batches - 1),
                lambda one: activity.drives(optimizer, one.optimizers),
            )

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        if self.activity is not None and optimizer not in self.activity.stepped:
            self.activity.stepped.append(optimizer)

    def on_turn(self, steps: int) -> None:
        """The plain script would step its schedulers here."""
        if self.batches and not self.lifecycle.has_ended:
            activity = self.activity
            self.schedules.on_steps(
                steps, lambda one: activity is None or activity.is_turn_of(one.optimizers)
            )
            self.move_schedules(is_in_turn=True)

    def take_silent_turn(self) -> bool:
        """Call after a batch; return whether an optimizer has stepped since `Swarm.step`."""
        if self.activity is None or not self.activity.stepped:
            return False
        self.activity.on_turn(is_call=False)
        self.on_turn(1)
        return True

    def move_schedules(self, *, is_in_turn: bool = False, is_at_end: bool = False) -> None:
        """Bring the schedulers to the position; see `Schedules.move`."""
        if self.schedules:
            self.schedules.is_counted &= (
                self.is_alone and self._run.progress.own.plan == self.plan.batches
            )
            # the plain script takes no step at the rate which follows its last one
            position = min(self.position, self.plan.batches - (not is_at_end))
            self.schedules.move(position, is_in_turn=is_in_turn)

    # --- the start and the end -------------------------------------------------------------------

    def begin(self, batches: Batches) -> dict[str, Any]:
        """Restore the schedules and what is frozen; return all that `note` has saved."""
        is_resumed = self._run.is_resumed
        saved = self.saved() if is_resumed else {}
        if saved.get("meets") and not self.is_alone:  # or it would repeat meetings that are over
            self.lifecycle.news.wait(lambda: self._run.meetings.has_found_run, in_meeting=True)
            self.lifecycle.wait_while_paused()
        self.count(0)
        self.schedules.begin(self.position, saved.get("schedules", {}) if is_resumed else None)
        self._trainable_at_start = self._find_trainable()
        first, latest = saved.get("trainable", ([], []))
        if self._learner.contract is not None and self._trainable_at_start == first:
            # the script has frozen or unfrozen these at a point that it does not see again
            for parameter, trains in zip(self._learner.contract.parameters(), latest, strict=True):
                parameter.requires_grad_(trains)
        self.batches = batches
        self._notes.begin()
        return saved

    def give[T](self, item: T) -> Generator[T]:
        """Yield an epoch or a step to the script, and notice if it drops the iterator."""
        try:
            yield item
        except GeneratorExit:
            self.lifecycle.leaving.is_dropped = True
            raise
        if self.plan.is_by_steps and self._learner.opacus is not None:
            self._learner.opacus.check_whole_batch()

    def end(self, *, is_done: bool = False) -> None:
        """See `Lifecycle.end`."""
        with self.lifecycle.checked():
            self.lifecycle.end(is_done=is_done or self._value == DONE, keeps_loaded=True)

    def cause_to_close(self, cause: CloseCause) -> CloseCause:
        """A script that has left its loop by `break` means to end the run, also if it exits."""
        if self.lifecycle.leaving.has_stopped and cause in ("exit", "replaced"):
            return "call"
        if cause == "exit" and self.batches is not None and not self.lifecycle.has_ended:
            log.warning("if this program means to end the run for all, call swarm.close()")
        return cause

    # --- for a restart ---------------------------------------------------------------------------

    def note(self, name: str, value: Any) -> None:
        """Have the node's checkpoints keep a JSON value."""
        self._learner.notes = {**self._learner.notes, OF_EPOCHS + name: pack_json(value)}

    def saved(self) -> dict[str, Any]:
        """Return what was noted before a restart, which may have been in an earlier run."""
        return {
            key.removeprefix(OF_EPOCHS): unpack_json(note)
            for key, note in self._learner.notes.items()
            if key.startswith(OF_EPOCHS)
        }

    def note_schedules(self) -> None:
        """Note where the schedulers are."""
        if self.schedules and self.batches:
            self.note("schedules", self.schedules.note(self.position))

    def note_trainable(self) -> None:
        """Note which parameters the script has frozen by now."""
        self.note("trainable", [self._trainable_at_start, self._find_trainable()])

    def _find_trainable(self) -> list[bool]:
        contract = self._learner.contract
        return [one.requires_grad for one in contract.parameters()] if contract else []
