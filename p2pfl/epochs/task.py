"""Trains a task file in a run by epochs; a script has `loop/run/` in its place."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.arrays import HOST, Arrays
from p2pfl.core.parameters.halves import lent
from p2pfl.epochs.replication.links import RETRY_S
from p2pfl.epochs.run import PlannedRun
from p2pfl.epochs.training.sharing import Sharing
from p2pfl.epochs.training.task_weights import TaskWeights
from p2pfl.errors import LearnerError
from p2pfl.gossip.training.trainer import TakenSteps, Trainer
from p2pfl.node.components import Components
from p2pfl.ports import Update

log = logging.getLogger(__name__)


class TaskTrainer(Trainer):
    """A `Trainer` whose cycles train the run's local weights, and share them by updates.

    Args:
        arguments: those of `Trainer`.
    """

    _is_spent = False  # the run ends the training, also of a private member
    _must_keep_up = True

    def __init__(self, node: Components, run: PlannedRun, **arguments: Any) -> None:
        super().__init__(**arguments, is_halted=run.halts_training)
        self._run = run
        self._local = TaskWeights(run.handoff.common().copy(), node.layout.trained_size)
        self._sharing = Sharing(
            node,
            run.handoff,
            self._local,
            watch=node.learner.optimizer_watch,
            rng=run.rng,
            # on the host, all of this thread's time counts alike, and the node's clock has it
            cpu_clock=lambda: 0.0 if self._local.arrays is HOST else node.cpu_clock(),
            say=log.info,
        )

    async def follow_run(self) -> None:
        """Take part in the run until it has ended."""
        await self._run.run(self._send_last_updates)

    async def _take_steps(self, count: int) -> TakenSteps:
        """Add what has arrived, and take up to so many steps."""
        run = self._run
        if self._sharing.is_outdated or not run.handoff.inbox.is_empty:
            self._sharing.receive()
        self._sharing.prepare_next_step()
        if run.quota is not None:
            run.quota.charge(run.number)
        weights, arrays = cast(Vector, lent(self._local.z)), self._local.arrays
        if self.learner.cues is not None:
            self.learner.cues.follow = lambda at: arrays.zeros(len(weights[at]))
        count = min(count, 1 if run.quota else run.progress.batches_left)
        update, seconds, idle_s = await self._timed_steps(weights, count, None)
        return TakenSteps(update, seconds, idle_s, self.clock(), self.state.lineage)

    async def _add_steps(self, steps: TakenSteps) -> None:
        """Share them with the run."""
        with self.pace.work:
            self._share(steps.update)
        self.pace.end_cycle(steps.update.steps, steps.seconds, steps.idle_s)
        self._follow_learner()

    @property
    def _arrays(self) -> Arrays:
        return self._local.arrays

    def _place_on(self, arrays: Arrays) -> None:
        self._local.place_on(arrays)

    def _share(self, update: Update) -> None:
        run = self._run
        self._local.add(update.movement or update.delta)
        run.bridge.count_steps(update.steps, update.learning_rate)
        run.progress.count(update.steps)
        if run.handoff.is_alone:  # each cycle, so that a checkpoint has all steps
            run.handoff.pace.due = 0.0
        try:
            self._sharing.step(update.steps, update.learning_rate)
        except LearnerError:
            self._sharing.reload()
            raise

    def _until_next_step_s(self) -> float:
        """Hold this member to its quota and its stragglers; they may wait for its last steps."""
        quota, progress = self._run.quota, self._run.progress
        if quota is not None:
            quota.count()
        if self._run.stragglers.awaited():
            progress.pause()
        elif quota is None or quota.allows(progress.value()):
            return 0.0
        if progress.unsent > 0 and self._sharing.is_update_due:
            with self._dropping_divergence():
                self._sharing.flush()
        return RETRY_S / 10

    async def _send_last_updates(self) -> None:
        run = self._run
        await run.stopped.wait()
        await self.executor(lambda: None)  # waits for the last cycle
        for send in run.last_updates(self._sharing.send_at_end):
            await run.wait(lambda: run.member.is_settled, None)
            with self._dropping_divergence():
                send()
            await asyncio.sleep(0)

    @contextmanager
    def _dropping_divergence(self) -> Iterator[None]:
        try:
            yield
        except LearnerError as error:
            self._sharing.reload()
            self.recorder.fault("training", f"{error}; the update was dropped")
