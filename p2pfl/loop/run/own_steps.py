"""Passes a program's steps on to its run by epochs, and shows it the run's common model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from p2pfl.core.parameters import Vector
from p2pfl.core.results.provenance import LATEST, MEAN, SHARED
from p2pfl.errors import LearnerError, RunError
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.loop.background.learner import LoopLearner
from p2pfl.loop.background.thread import NodeThread
from p2pfl.loop.run.lent_weights import LentWeights
from p2pfl.ports import Checkpoint, Evaluation
from p2pfl.support.pages import page_out
from p2pfl.updates.run import PlannedRun
from p2pfl.updates.sharing import Sharing

_CYCLE_S = 0.25
"""So often does the node get the counts, the private values and the moments."""
_FAILURES_MAX = 10
"""Steps that diverge are not counted, so without a limit the run would never end."""
_LOAD_S = 120.0


class OwnSteps:
    """The program's model during the run; all methods run in the program's thread.

    Args:
        checked: gives a block in which the model may be written outside a call of `Swarm`.
    """

    def __init__(
        self,
        thread: NodeThread,
        learner: LoopLearner,
        run: PlannedRun,
        checked: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self._thread = thread
        self._node = thread.node
        self._learner = learner
        self._weights = learner.weights
        self._run = run
        self._checked = checked
        learner.stop_mixing()
        self._sharing = Sharing(
            thread.node,
            run.member,
            run.guests,
            LentWeights(learner, run.member.gossip.replica.weights),
            rng=run.rng,
            cpu_clock=learner.cpu_clock,
            post=thread.post,
        )
        self._cycle_began = self._node.clock()
        self._cycle_due = 0.0
        self._failures, self._failed_at = 0, -1
        self._set_aside: Vector | None = None
        self._last_shown: Checkpoint | None = None  # a report after `mixed` is still of that one

    # --- training --------------------------------------------------------------------------------

    def on_steps(self, steps: int, loss: Any) -> None:
        """Take note of steps of the program's optimizer."""
        self.put_back()
        self._last_shown = None
        self._learner.count(steps, loss)

    def after_step(self) -> None:
        """Share what is due, once the step's batches are counted."""
        is_due = self._sharing.is_due()
        if is_due or self._node.clock() >= self._cycle_due:
            with self._checked():
                self._guarded(self._sharing.share if is_due else lambda: None)

    def close(self, *, is_last: bool) -> None:
        """Send a larger update now; the member must be settled."""
        self.put_back()
        self._guarded(partial(self._sharing.share, is_closing=True, is_last=is_last), at_end=True)

    def follow_replacement(self) -> None:
        """Load the common model if it is another by now; a program's arrays get it with `mix`."""
        if self._sharing.is_outdated and not isinstance(self._weights, ArrayWeights):
            with self._checked():
                self.reload()

    def reload(self) -> None:
        """Set the program's model to the common one."""
        self._set_aside = None
        self._weights.restore(self._learner.state_without_moments())
        self._sharing.reload()

    def _guarded(self, share: Callable[[], None], *, at_end: bool = False) -> None:
        """Go back to the common model if the steps have diverged.

        Raises:
            RunError: they do so again and again.
        """
        self._weights.wait()  # before the cost is timed
        published = self._run.progress.trained.batches - self._run.progress.unsent
        try:
            share()
            if at_end or self._node.clock() >= self._cycle_due:
                self._end_cycle(is_thorough=at_end)
        except LearnerError as error:
            self._learner.undo()
            self._sharing.reload()
            detail = "the loop's weights are not finite; the update was dropped"
            self._thread.post(partial(self._node.recorder.fault, "training", detail))
            self._failures = 1 + self._failures * (published == self._failed_at)
            self._failed_at = self._run.progress.trained.batches
            if self._failures >= _FAILURES_MAX:
                raise RunError(
                    f"this member's weights were not finite {_FAILURES_MAX} times in a row, so it "
                    "leaves the run; lower the learning rate, or look for NaN in its data"
                ) from error

    def _end_cycle(self, *, is_thorough: bool) -> None:
        steps, loss = self._learner.end_cycle(is_thorough=is_thorough)
        now = self._node.clock()
        if steps:
            self._thread.post(partial(self._record, steps, loss, now - self._cycle_began))
        self._cycle_began, self._cycle_due = now, now + _CYCLE_S

    def _record(self, steps: int, loss: float, seconds: float) -> None:
        """Runs in the node's thread."""
        node, rate = self._node, self._learner.schedule.rate
        self._run.member.count_steps(steps)
        node.state.rule.on_update(steps, rate)
        node.state.on_cycle(seconds, rate, node.clock())
        node.progress.cycles_of_run += 1
        node.progress.record_cycle(steps, loss, seconds, node.clock())

    # --- showing ---------------------------------------------------------------------------------

    def show(self, model: str | None) -> Any:
        """Put the common model, or a kept one, into a module; return it as a tree for arrays."""
        self.put_back()
        self._last_shown = None
        is_common = model in (None, MEAN, SHARED)
        if model == LATEST or (is_common and self._run.member.is_alone):
            return None
        load = self._common if is_common else partial(self._thread.keeper.frozen_model, model or "")
        if (kept := self._thread.call(load, _LOAD_S)) is None:
            return None
        self._last_shown = kept
        if isinstance(self._weights, ArrayWeights):
            return self._weights.tree(kept.weights)
        self._end_cycle(is_thorough=True)
        self._set_aside = self._copy()
        self._weights.write(kept.weights)
        if not is_common:  # an earlier model fits only the local values of its time
            self._weights.restore(kept.learner)
        return None

    async def _common(self) -> Checkpoint:
        snapshot, keeper = await self._run.member.freeze(), self._thread.keeper
        return keeper.results.model(snapshot.weights, self._run.provenance(keeper.latest()))

    def put_back(self) -> None:
        """Undo `show`."""
        if (own := self._set_aside) is not None:
            self._weights.restore(self._learner.state_without_moments())
            self._weights.write(own)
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
