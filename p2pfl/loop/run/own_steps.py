"""Shares a script's steps in a run, and chooses what its `ScriptModel` shows between them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.core.results.provenance import LATEST, MEAN, SHARED
from p2pfl.epochs.replication.handoff import StepReport
from p2pfl.epochs.rules.model.snapshot import CommonSnapshot
from p2pfl.epochs.run import PlannedRun
from p2pfl.epochs.training.guard import CURE, LASTING, WildStepsError
from p2pfl.epochs.training.rounds import RoundUpdates
from p2pfl.epochs.training.sharing import Sharing
from p2pfl.errors import LearnerError, RunError
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import LOAD_S, NodeThread
from p2pfl.loop.run.lent_weights import LentWeights
from p2pfl.loop.run.met_models import MetModels
from p2pfl.loop.script_model import Aside, ScriptModel
from p2pfl.ports import Checkpoint, Evaluation

if TYPE_CHECKING:
    from p2pfl.loop.run.lent_module import LentModule

_CYCLE_S = 0.25
"""So often does the node get the counts, the private values and the moments."""
_WILD_MAX = 100
"""Dropped steps are not counted, so without a limit the run would never end. Within so many
updates, a far member can report that it takes the same."""
_NORM_BATCHES = "num_batches_tracked"


class OwnSteps:
    """All methods run in the program's thread.

    Args:
        checked: gives a block in which the model may be written outside a call of `Swarm`.
        say: prints a line, unless the script has asked for quiet.

    Attributes:
        rounds: makes the updates of a run in rounds; None in any other.
    """

    def __init__(
        self,
        model: ScriptModel,
        thread: NodeThread,
        learner: LoopLearner,
        run: PlannedRun,
        checked: Callable[[], AbstractContextManager[object]],
        say: Callable[[str], None],
    ) -> None:
        self.model = model
        self._thread = thread
        self._node = thread.node
        self._learner = learner
        self._weights = learner.weights
        self._run = run
        self._checked = checked
        model.on_step()  # no report is of a model that gossip has shown
        learner.stop_mixing()
        common = run.handoff.common()
        if isinstance(learner.weights, ArrayWeights):
            self._lent: LentWeights | LentModule = LentWeights(learner, common)
        else:
            from p2pfl.loop.run import lent_module  # it needs torch

            self._lent = lent_module.LentModule(learner, common)
        self._sharing = Sharing(
            thread.node,
            run.handoff,
            self._lent,
            watch=self._lent.watch,
            rng=run.rng,
            cpu_clock=learner.cpu_clock,
            say=say,
        )
        self.rounds: RoundUpdates | None = None
        if run.plan.is_in_rounds:
            self.rounds = RoundUpdates(thread.node, run.handoff, self._lent)
        self.statistics = self._sharing.statistics
        self.fingerprint = self._lent.fingerprint
        self._cycle_began = self._node.clock()
        self._cycle_due = 0.0
        self._failures = 0
        self._retried_at: int | None = None  # the batches before the first step after a failure
        self._met = MetModels(learner.contract)

    # --- training --------------------------------------------------------------------------------

    def restore_local_weights(self) -> None:
        """Put the local weights back into the model, in case it shows others."""
        if self._retried_at is None:
            self._retried_at = self._run.progress.trained.batches
        self.model.on_step()
        self.statistics.resume()

    def prepare_next_step(self) -> None:
        """Correct or freeze BatchNorm, and go to the common model if that is due."""
        self._sharing.prepare_next_step()
        self._met.before_step(is_common=self._sharing.is_at_common_model)

    def share_while_waiting(self, *, sends: bool) -> None:
        """Add what has arrived and perhaps send an update, but keep where the next step begins."""
        with self.model.between_steps():
            self.share_in_step(sends=sends)

    def share_in_step(self, *, sends: bool) -> None:
        """Do the same before a step returns to the script."""
        with self.sharing() as sharing:
            was_at_common_model = sharing.is_at_common_model
            if sends:
                sharing.flush()
            else:
                sharing.receive()
            if was_at_common_model:
                sharing.go_to_common_model()
                self._met.before_step(is_common=True)

    def close(self, *, is_last: bool, is_leaving: bool = False) -> None:
        """Send a larger update now; the common model must have all earlier ones.

        Args:
            is_leaving: the last checkpoint follows, although the run goes on.
        """
        self.put_back()
        with self.sharing() as sharing:
            (self.rounds or sharing).send_at_end(is_last=is_last)
            self._end_cycle(is_thorough=True, with_moments=is_last or is_leaving)

    def release(self) -> None:
        """Make the layers plain, and free a device's memory; a script may keep its closed swarm."""
        self.statistics.release()
        self._lent.release()
        self.model.at_meeting = None

    def on_edit(self) -> None:
        """Take note that the script has changed the weights on purpose, and by no step."""
        self._sharing.guard.allow_next()

    def follow_replacement(self) -> None:
        """Load the common model if it is another by now; a program's arrays get it with `mix`."""
        if self._sharing.is_outdated:
            with self._checked():
                self.model.change_in_place(self.reload)

    def reload(self) -> None:
        """Set the program's model to the common one."""
        self.model.discard_changes()
        self._sharing.reload()
        self._met.on_trained()

    @contextmanager
    def sharing(self, *, ends_cycle: bool = False) -> Iterator[Sharing]:
        """Give the `Sharing` for one call; if the training has diverged, reload the common model.

        Afterwards, a few times a second, the node gets the loss and what a checkpoint needs.
        With `ends_cycle` it does so now.

        Raises:
            RunError: the training diverges again and again.
        """
        published = self._run.progress.trained.batches - self._run.progress.unsent
        try:
            yield self._sharing
            if ends_cycle or self._node.clock() >= self._cycle_due:
                self._end_cycle(is_thorough=False)
        except LearnerError as error:
            self._learner.undo()
            self._sharing.reload()
            # under a quota, dropped steps are published too, so only later ones end a series
            is_in_a_row = self._retried_at is None or published <= self._retried_at
            self._failures = 1 + self._failures * is_in_a_row
            self._retried_at = None
            is_wild = isinstance(error, WildStepsError)
            if not is_wild or self._failures == 1:
                cause = error if is_wild else "the loop's weights are not finite"
                detail = f"{cause}; the update was dropped"
                self._thread.post(partial(self._node.recorder.fault, "training", detail))
            if is_wild and self._failures >= _WILD_MAX:
                raise RunError(
                    f"{error}, in {_WILD_MAX} updates in a row, so it leaves the run; {CURE}"
                ) from error
            if not is_wild and self._failures >= LASTING:
                raise RunError(
                    f"this member's weights were not finite {LASTING} times in a row, so it "
                    "leaves the run; lower the learning rate, or look for NaN in its data"
                ) from error

    def _end_cycle(self, *, is_thorough: bool, with_moments: bool = True) -> None:
        steps, loss = self._learner.end_cycle(is_thorough=is_thorough, with_moments=with_moments)
        now = self._node.clock()
        if steps:
            rate = self._learner.schedule.rate
            self._run.handoff.send(StepReport(steps, loss, now - self._cycle_began, rate))
        self._cycle_began, self._cycle_due = now, now + _CYCLE_S

    # --- showing ---------------------------------------------------------------------------------

    def show(self, name: str | None) -> Any:
        """Show the common model, or the kept one of this name, and return it."""
        self.put_back()
        self.model.shown = None
        is_common = name in (None, MEAN, SHARED)
        if name == LATEST or (is_common and (self._run.member.is_alone or self.has_loaded())):
            return self.model.held()
        if is_common:
            return self._show_common(self._thread.call(self._run.member.freeze, LOAD_S))
        kept = self._thread.call(partial(self._thread.keeper.frozen_model, name or ""), LOAD_S)
        if kept is None:
            return self.model.held()
        return self.model.show(kept, self._set_aside, is_earlier=True)

    def _show_common(self, snapshot: CommonSnapshot | None) -> Any:
        if snapshot and (kept := self._thread.call(partial(self._common, snapshot), LOAD_S)):
            return self.model.show(kept, partial(self._set_aside, snapshot), is_earlier=False)
        return self.model.held()

    async def _common(self, snapshot: CommonSnapshot) -> Checkpoint:
        keeper = self._thread.keeper
        return keeper.results.model(snapshot.weights, self._run.provenance(keeper.latest()))

    def _set_aside(self, common: CommonSnapshot | None = None) -> Aside:
        self._end_cycle(is_thorough=True, with_moments=False)
        self.statistics.suspend()
        if common is None:
            return self.model.copy_aside()
        moves = self._sharing.moves_up_to(common.history.counts)
        return self._lent.show_mirror(common.weights, moves) or self.model.copy_aside()

    def put_back(self) -> None:
        """Undo `show`."""
        self.model.put_back()
        self.statistics.resume()

    def report(self, found: Evaluation) -> None:
        """Record an evaluation of the model that the program holds, or was last shown."""
        weights = self.model.evaluated(is_best=self._thread.keeper.best.is_beaten_by(found))
        self._thread.report(found, weights, None)

    # --- meetings --------------------------------------------------------------------------------

    def share_for_meeting(self) -> None:
        """Send an update now, unless no step has followed the last meeting; see `close`."""
        self.put_back()
        if self.model.at_meeting or self.has_loaded():
            return
        with self.model.between_steps(), self.sharing() as sharing:
            sharing.send_at_barrier()

    def has_loaded(self) -> bool:
        """Whether the program has put the model of an earlier meeting in place of its own."""
        return not self.model.is_showing and self._met.is_loaded()

    def follow_load(self) -> None:
        """Call before the program trains on: a model that it has loaded becomes the common one."""
        if self.model.at_meeting and (meeting := self._met.latest) and self.has_loaded():
            with self._checked():
                self._end_cycle(is_thorough=True)
                member = self._run.member
                self._thread.call(self._run.meetings.deliver)
                self._thread.call(partial(member.roll_back, self.model.copy(), meeting), LOAD_S)
                self.reload()

    def show_met(self, snapshot: CommonSnapshot) -> Any:
        """As `show`, for the model of a meeting."""
        self._met.latest = snapshot.history
        if self.has_loaded():
            return self.model.held()
        self._met.on_trained()
        shown = self._show_common(snapshot)
        self._met.on_shown()
        return shown

    @property
    def norm_batches(self) -> int:
        """How many batches the model's BatchNorm layers have counted."""
        state = self._learner.state_without_moments()
        return max(
            (int(state[key].max()) for key in state if key.endswith(_NORM_BATCHES)), default=0
        )

    def show_norm_batches(self, batches: int) -> None:
        """Set that count until `put_back`, since it alone would make the members' files differ."""
        state = self._weights.state() if batches else {}
        counts = {
            key: np.full_like(state[key], batches) for key in state if key.endswith(_NORM_BATCHES)
        }
        if counts:
            self.model.change_in_place(partial(self._weights.restore, {**state, **counts}))
            self._weights.on_shown()

    def after_meeting(self) -> None:
        """Undo `show_met`, unless the program has loaded other weights, as it could alone."""
        if self.model.is_showing:
            if self.model.keep_if_loaded():
                self.on_edit()
            self.put_back()

    @contextmanager
    def without_loaded(self, *, puts_back: bool) -> Iterator[None]:
        """A block for the last updates: what was loaded since the last meeting is no training."""
        self.put_back()
        trained, self.model.at_meeting = self.model.at_meeting, None
        if not (trained.differs() if trained else self.has_loaded()):
            yield
            return
        with self.model.unloaded(trained, puts_back=puts_back):
            if trained is None:
                self.reload()
            yield
