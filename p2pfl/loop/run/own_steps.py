"""The script's model during a run: it holds the local weights, or the common model to evaluate."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import LATEST, MEAN, SHARED
from p2pfl.errors import LearnerError, RunError
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import LOAD_S, NodeThread
from p2pfl.loop.run.lent_weights import LentWeights
from p2pfl.loop.run.met_models import MetModels
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.support.pages import page_out
from p2pfl.updates.replication.handoff import Cycle
from p2pfl.updates.rules.model.snapshot import History, Snapshot
from p2pfl.updates.run import PlannedRun
from p2pfl.updates.training.guard import CURE, LASTING, WildStepsError
from p2pfl.updates.training.sharing import Sharing

if TYPE_CHECKING:
    from p2pfl.learning.pytorch.device_copy import DeviceCopy
    from p2pfl.loop.run.lent_module import LentModule

_CYCLE_S = 0.25
"""So often does the node get the counts, the private values and the moments."""
_WILD_MAX = 100
"""Dropped steps are not counted, so without a limit the run would never end. Within so many
updates, a far member can report that it takes the same."""
_NORM_BATCHES = "num_batches_tracked"


class OwnSteps:
    """The program's model during the run; all methods run in the program's thread.

    Args:
        checked: gives a block in which the model may be written outside a call of `Swarm`.
        say: prints a line, unless the script has asked for quiet.
    """

    def __init__(
        self,
        thread: NodeThread,
        learner: LoopLearner,
        run: PlannedRun,
        checked: Callable[[], AbstractContextManager[object]],
        say: Callable[[str], None],
    ) -> None:
        self._thread = thread
        self._node = thread.node
        self._learner = learner
        self._weights = learner.weights
        self._run = run
        self._checked = checked
        learner.stop_mixing()
        common = run.handoff.common()
        self._module: LentModule | None = None
        if not isinstance(learner.weights, ArrayWeights):
            from p2pfl.loop.run import lent_module  # it needs torch

            self._module = lent_module.LentModule(learner, common)
        self._sharing = Sharing(
            thread.node,
            run.handoff,
            self._module or LentWeights(learner, common),
            watch=self._module.watch if self._module else None,
            rng=run.rng,
            cpu_clock=learner.cpu_clock,
            say=say,
        )
        self.statistics = self._sharing.statistics
        self._cycle_began = self._node.clock()
        self._cycle_due = 0.0
        self._failures = 0
        self._retried_at: int | None = None  # the batches before the first step after a failure
        self._set_aside: Vector | DeviceCopy | None = None
        self._at_meeting: Vector | DeviceCopy | None = None  # z, until the next step
        self._met = MetModels(learner.contract)
        self._is_common_step = False
        self._meeting: History | None = None  # of the latest
        self._owed: Vector | None = None  # what a meeting has added to the program's arrays
        self._last_shown: Checkpoint | None = None  # a report after `mixed` is still of that one

    # --- training --------------------------------------------------------------------------------

    def take_arrays(self, arrays: Any) -> None:
        """Take the arrays that a program has trained, since it got them from `Swarm.mix`."""
        assert isinstance(self._weights, ArrayWeights)
        self._weights.take(arrays)
        if self._owed is not None:
            self._weights.write(self._weights.read() + self._owed)
            self._owed = None

    def restore_local_weights(self) -> None:
        """Put the local weights back into the model, in case it shows others."""
        if self._retried_at is None:
            self._retried_at = self._run.progress.trained.batches
        self.put_back()
        self._last_shown = self._at_meeting = None

    def prepare_next_step(self) -> None:
        """Correct or freeze BatchNorm, and go to the common model if that is due."""
        self._sharing.prepare_next_step()
        was_common, self._is_common_step = self._is_common_step, self._sharing.is_at_common_model
        # The common model may still equal the last barrier's, but was not loaded. One step later,
        # only a load can bring that model back.
        if (self._is_common_step or was_common) and self._meeting is not None:
            self._met.on_trained()

    def share_while_waiting(self, *, sends: bool) -> None:
        """Add what has arrived and perhaps send an update, but keep where the next step begins."""
        with self.between_steps() as sharing:
            was_at_common_model = sharing.is_at_common_model
            if sends:
                sharing.flush()
            else:
                sharing.receive()
            if was_at_common_model:
                sharing.go_to_common_model()
                if self._meeting is not None:
                    self._met.on_trained()

    def close(self, *, is_last: bool) -> None:
        """Send a larger update now; the common model must have all earlier ones."""
        self.put_back()
        with self.sharing() as sharing:
            sharing.send_at_end(is_last=is_last)
            self._end_cycle(is_thorough=True)

    def on_edit(self) -> None:
        """Take note that the script has changed the weights on purpose, and by no step."""
        self._sharing.guard.allow_next()

    def follow_replacement(self) -> None:
        """Load the common model if it is another by now; a program's arrays get it with `mix`."""
        if self._sharing.is_outdated and not isinstance(self._weights, ArrayWeights):
            with self._checked():
                self.reload()

    def reload(self) -> None:
        """Set the program's model to the common one."""
        self._set_aside = self._at_meeting = None
        self._weights.restore(self._learner.state_without_moments())
        self._sharing.reload()
        self._met.on_trained()

    @contextmanager
    def sharing(self) -> Iterator[Sharing]:
        """Give the `Sharing` for one call; if the training has diverged, reload the common model.

        Afterwards, a few times a second, the node gets the loss and what a checkpoint needs.

        Raises:
            RunError: the training diverges again and again.
        """
        published = self._run.progress.trained.batches - self._run.progress.unsent
        try:
            yield self._sharing
            if self._node.clock() >= self._cycle_due:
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
            self._run.handoff.send(Cycle(steps, loss, now - self._cycle_began, rate))
        self._cycle_began, self._cycle_due = now, now + _CYCLE_S

    # --- showing ---------------------------------------------------------------------------------

    def show(self, model: str | None) -> Any:
        """Put the common model, or a kept one, into a module; return it as a tree for arrays."""
        self.put_back()
        self._last_shown = None
        is_common = model in (None, MEAN, SHARED)
        if model == LATEST or (is_common and (self._run.member.is_alone or self.has_loaded())):
            return None
        if is_common:
            snapshot = self._thread.call(self._run.member.freeze, LOAD_S)
            return None if snapshot is None else self._show_common(snapshot)
        kept = self._thread.call(partial(self._thread.keeper.frozen_model, model or ""), LOAD_S)
        return None if kept is None else self._write(kept, None)

    def _write(self, kept: Checkpoint, common: Snapshot | None) -> Any:
        self._last_shown = kept
        if isinstance(self._weights, ArrayWeights):
            return self._weights.tree(kept.weights)
        self._end_cycle(is_thorough=True, with_moments=False)
        self.statistics.suspend()
        if self._module and common:
            moves = self._sharing.moves_up_to(common.history.counts)
            self._set_aside = self._module.show_mirror(kept.weights, moves)
        if self._set_aside is None:
            self._set_aside = self._copy()
            self._weights.write(kept.weights)
        if not common:  # an earlier model fits only the local values of its time
            self._weights.restore(kept.learner)
        self._weights.on_shown()
        return None

    async def _common(self, snapshot: Snapshot) -> Checkpoint:
        keeper = self._thread.keeper
        return keeper.results.model(snapshot.weights, self._run.provenance(keeper.latest()))

    def put_back(self) -> None:
        """Undo `show`."""
        self.statistics.resume()
        if self._module and (own := self._set_aside) is not None:
            assert not isinstance(self._weights, ArrayWeights)
            with self._weights.keeping_writes():
                self._weights.restore(self._learner.state_without_moments())
                self._module.put_back(own)
            self._set_aside = None

    def _copy(self) -> Vector:
        room = self._node.scratch(4 * self._weights.layout.size)
        copy = self._weights.read(room.view("float32"))
        page_out(copy)
        return copy

    def report(self, found: Evaluation) -> None:
        """Record an evaluation of the model that the program holds, or was last shown."""
        weights = None if self._last_shown is None else self._last_shown.weights
        if weights is None and self._thread.keeper.is_best(found):
            weights = self._copy()
        self._thread.report(found, weights, None)

    # --- meetings --------------------------------------------------------------------------------

    def share_for_meeting(self) -> None:
        """Send an update now, unless no step has followed the last meeting; see `close`."""
        self.put_back()
        if self._at_meeting is not None or self.has_loaded():
            return
        with self.between_steps() as sharing:
            sharing.send_at_barrier()

    @contextmanager
    def between_steps(self) -> Iterator[Sharing]:
        """Give the `Sharing` outside a step; arrays get what has arrived with their next `mix`."""
        before = self._weights.read() if isinstance(self._weights, ArrayWeights) else None
        with self.sharing() as sharing:
            yield sharing
        if before is not None:
            added = self._weights.read() - before
            self._owed = added if self._owed is None else self._owed + added

    def has_loaded(self) -> bool:
        """Whether the program has put the model of an earlier meeting in place of its own."""
        return self._set_aside is None and self._met.is_loaded()

    def follow_load(self) -> None:
        """Call before the program trains on: a model that it has loaded becomes the common one."""
        if self._at_meeting is not None and self._meeting is not None and self.has_loaded():
            with self._checked():
                self._end_cycle(is_thorough=True)
                member = self._run.member
                self._thread.call(self._run.meetings.deliver)
                self._thread.call(partial(member.roll_back, self._copy(), self._meeting), LOAD_S)
                self.reload()

    def show_met(self, snapshot: Snapshot) -> Any:
        """As `show`, for the model of a meeting."""
        self._meeting = snapshot.history
        if self.has_loaded():
            return None
        self._met.on_trained()
        shown = self._show_common(snapshot)
        self._met.on_shown()
        return shown

    def _show_common(self, snapshot: Snapshot) -> Any:
        kept = self._thread.call(partial(self._common, snapshot), LOAD_S)
        return None if kept is None else self._write(kept, snapshot)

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
        if counts and not isinstance(self._weights, ArrayWeights):
            self._weights.restore({**state, **counts})
            self._weights.on_shown()

    def after_meeting(self) -> None:
        """Undo `show_met`, unless the program has loaded other weights, as it could alone."""
        own, shown = self._set_aside, self._last_shown
        if own is not None and shown is not None:
            self._at_meeting = own if self._at_meeting is None else self._at_meeting
            if self._differs_from(shown.weights):
                self._set_aside = None
                self.on_edit()
            self.put_back()

    @contextmanager
    def without_loaded(self, *, puts_back: bool) -> Iterator[None]:
        """A block for the last updates: what was loaded since the last meeting is no training."""
        self.put_back()
        trained, self._at_meeting = self._at_meeting, None
        if not (self.has_loaded() if trained is None else self._differs_from(trained)):
            yield
            return
        assert not isinstance(self._weights, ArrayWeights)
        with self._weights.undoing() if puts_back else nullcontext():
            self._set_aside = trained
            if trained is None:
                self.reload()
            self._weights.on_shown()  # the buffers of a loaded file go with its weights
            self.put_back()
            yield

    def _differs_from(self, written: Vector | DeviceCopy) -> bool:
        return self._module is not None and self._module.differs_from(written)
