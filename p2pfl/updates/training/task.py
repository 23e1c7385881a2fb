"""The weights that a task trains in a run by epochs; the node keeps them between its cycles."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from p2pfl.core.parameters import Vector, read_only
from p2pfl.errors import LearnerError
from p2pfl.node.components import Components
from p2pfl.ports import Update
from p2pfl.updates.members.guests import Guests
from p2pfl.updates.members.member import Member
from p2pfl.updates.members.quota import Quota
from p2pfl.updates.replication.links import RETRY_S
from p2pfl.updates.rules.local.pieces import Pieces
from p2pfl.updates.training.sharing import Sharing


class TaskWeights:
    """The `hooks.TaskByEpochs` of a task, and the `sharing.Weights` of its `sharing`."""

    is_direct = True

    def __init__(
        self,
        node: Components,
        member: Member,
        guests: Guests,
        rng: np.random.Generator,
        quota: Quota | None,
    ) -> None:
        self._node = node
        self._member = member
        self._quota = quota
        self._z = node.state.x.copy()
        # the node's own clock has this thread's time already
        self.sharing = Sharing(
            node,
            member,
            guests,
            self,
            watch=node.learner.optimizer_watch,
            rng=rng,
            cpu_clock=lambda: 0.0,
            post=lambda call: call(),
        )

    def wait_s(self) -> float:
        """See `TaskByEpochs`."""
        quota, member = self._quota, self._member
        if quota is None:
            return 0.0
        quota.count()
        if quota.allows(member.progress.value()):
            return 0.0
        if (
            member.progress.unsent > 0
            and not member.is_under_way
            and self._node.clock() >= member.pace.due
        ):
            self._share(must_send=True)
        return RETRY_S / 10

    def steps_left(self) -> int:
        """See `TaskByEpochs`."""
        return 1 if self._quota else self._member.progress.batches_left

    def before_steps(self) -> Vector:
        """See `TaskByEpochs`."""
        if self.sharing.is_outdated or not self._member.inbox.is_empty:
            self.sharing.share(may_send=False)
        if self._quota is not None:
            self._quota.charge(self._member.gossip.run)
        return read_only(self._z)

    def after_steps(self, update: Update) -> None:
        """See `TaskByEpochs`."""
        self._z += update.delta
        self.sharing.guard.on_steps(update.steps, update.learning_rate)
        self._member.count_steps(update.steps)
        self._member.progress.count(update.steps)
        if self._member.is_alone:  # each cycle, so that a checkpoint has all steps
            self._member.pace.due = 0.0
        if self.sharing.is_due():
            try:
                self.sharing.share()
            except LearnerError:
                self.sharing.reload()
                raise

    def close(self, *, is_last: bool) -> None:
        """Send a larger update now, unless its steps must be dropped; the member is settled."""
        self._share(is_closing=True, is_last=is_last)

    def _share(self, **options: bool) -> None:
        try:
            self.sharing.share(**options)
        except LearnerError as error:
            self.sharing.reload()
            self._node.recorder.fault("training", f"{error}; the update was dropped")

    @contextmanager
    def lend(self, *, with_statistics: bool) -> Iterator[tuple[Pieces, Vector]]:
        """See `Weights`."""
        trained = self._node.layout.trained_size
        yield Pieces([self._z[:trained]]), self._z[trained:]

    def read(self) -> Vector:
        """See `Weights`."""
        return self._z.copy()

    def load(self, weights: Vector) -> None:
        """See `Weights`."""
        self._z[:] = weights

    def merge_moments(self) -> None:
        """The learner does so at the end of each cycle."""
