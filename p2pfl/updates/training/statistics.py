"""Averages the running statistics of BatchNorm, and freezes them where the members' differ.

In training, each member normalises by its own batches, while the saved model normalises by the
mean of all members' statistics. If those differ, nobody has trained the model that is saved. So at
a few points of the run, all average their statistics, and each compares its own with the mean. If
one finds them different, all normalise by that mean from then on, as in FixBN (arXiv:2303.06530).

The frozen statistics are those of the common model, so checkpoints and late members have them too.
`learning/pytorch/frozen_gradients.py` keeps the training stable while they are frozen.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.running_statistics import DIFFERENT, HARMFUL, spread
from p2pfl.core.update.optimizer_watch import OptimizerWatch
from p2pfl.node.components import Components
from p2pfl.updates.replication.handoff import Handoff, OwnStatistics
from p2pfl.updates.rules.local.author import statistics_of
from p2pfl.updates.rules.model.common import WEIGHT_MAX
from p2pfl.updates.rules.plan.progress import DONE
from p2pfl.updates.rules.plan.remedies import Remedies
from p2pfl.updates.training.vote import Vote
from p2pfl.updates.training.weighing import data_shares
from p2pfl.updates.training.weights import Weights

_TENTH = DONE // 10
_POINTS = _TENTH, 3 * _TENTH, 5 * _TENTH, 7 * _TENTH
"""With disjoint classes, freezing at the first gains a point or two over the second. The later
comparisons are for short runs, and for members that have come late."""
_SKIPPED_MAX = 16
"""A `GradScaler` may skip the first steps while it halves its scale from 2**16. No hook sees those
either, and a refusal cannot be taken back."""
_UNSEEN = (
    "this member's steps are compiled or written by hand, so their gradients cannot be clipped; "
    "clip them yourself, and set train.freeze_batchnorm = true"
)


class RunningStatistics:
    """Runs in the training thread."""

    def __init__(
        self,
        node: Components,
        handoff: Handoff,
        weights: Weights,
        watch: OptimizerWatch | None,
        vote: Callable[[Remedies, str], Vote],
    ) -> None:
        self._node = node
        self._handoff = handoff
        self._weights = weights
        self._layers = node.learner.norm_layers
        self._watch = watch
        if watch is not None:
            watch.measures_gradients = bool(self._layers) and node.config.train.freeze_batchnorm
        obstacle = "not all shared buffers belong to torch's own norm layers; try GroupNorm"
        self._vote = vote(Remedies.FREEZE_BATCHNORM, "" if self._layers else obstacle)
        if self._vote.is_forced and not self._common.size:
            node.progress.warn_once("train.freeze_batchnorm does nothing without shared statistics")
        self._point: int | None = None  # the latest that this member has passed
        self._compared: Vector | None = None  # its statistics there, until all have sent theirs
        self._frozen: Vector | None = None  # what it has written into the layers
        self._is_suspended = False
        self._steps = 0
        self._has_compared = False

    @property
    def _cannot_clip(self) -> bool:
        return not (self._vote.is_forced or self._watch is None or self._watch.has_seen_steps)

    @property
    def _common(self) -> Vector:
        return self._handoff.common()[self._node.layout.trained_size :]

    @property
    def is_comparing(self) -> bool:
        """Whether the members are forming a mean, which a `change` would disturb."""
        return self._compared is not None

    @property
    def have_been_compared(self) -> bool:
        """Whether the first chance to freeze them is over, or there is nothing to decide."""
        is_overdue = self._handoff.progress.own.reached > _POINTS[1] + _TENTH
        return self._has_compared or is_overdue or not (self._layers and self._vote.is_open)

    def change(self, own: Vector, shares: Mapping[str, float]) -> Vector:
        """Return what moves the common statistics towards this member's, by its share."""
        handoff = self._handoff
        if self._vote.has_passed or not own.size:
            return own[:0]
        # the statistics of an absent member would be those of an earlier model
        present = sum(shares[key] for key in shares if key == handoff.me or key in handoff.present)
        return statistics_of(own, self._common, shares[handoff.me] / present)

    def average_with(self, members: Collection[str], own: Vector | None = None) -> Vector | None:
        """Send and return this member's part of an exact mean; all `members` must do the same."""
        handoff = self._handoff
        if self._vote.has_passed or not self._common.size:
            return None
        if own is None:
            with self._weights.lend(with_statistics=True) as (_, statistics):
                own = statistics.copy()
        if not np.abs(own).max() <= WEIGHT_MAX:  # its next update reports that
            return None
        if Remedies.OLDER_NODE not in handoff.remedies:
            shares = data_shares(self._node, handoff.progress.work)
            among = {key: shares[key] for key in shares if key == handoff.me or key in members}
            handoff.send(OwnStatistics(own, among))
        return own

    def compare_if_due(self, *, updates_differ: bool) -> None:
        """Compare the statistics at the agreed points; call it before the step's update is made."""
        if not self._common.size:
            return
        handoff, vote, reached = self._handoff, self._vote, self._handoff.progress.own.reached
        point = max((one for one in _POINTS if one <= reached), default=0)
        if self._point is None:  # after a restart, it has missed the others' comparison
            self._point = 0 if vote.is_forced else point
        if self._compared is not None:
            others = (one for key, one in handoff.progress.others.items() if key in handoff.present)
            if reached > self._point + _TENTH or all(one.reached >= self._point for one in others):
                self._judge(self._compared, updates_differ=updates_differ)
                self._compared = None
        elif point > self._point and vote.is_open and len(handoff.present) > 1:
            recent = self._layers.since_mark() if self._layers else None
            self._compared = self.average_with(handoff.present, recent)
        self._mark_if_due()
        self._steps += 1
        is_late = vote.has_passed and self._steps > _SKIPPED_MAX  # it has missed the comparison
        if self._cannot_clip and (self.is_comparing or is_late):
            vote.obstacle = _UNSEEN
        self._point = point
        vote.follow()

    def _mark_if_due(self) -> None:
        """Keep the first batches out of the statistics that may be frozen.

        A twentieth of the initial variance of 1 can exceed a layer's true variance. Freezing that
        cost a small convnet two points in a run of 300 steps.
        """
        layers, batches = self._layers, self._handoff.progress.own.batches
        if layers and self._vote.is_open and 2 * batches >= layers.warm_up_batches:
            layers.mark()

    def _judge(self, own: Vector, *, updates_differ: bool) -> None:
        """Ask for freezing if these statistics are far from the mean because of the data."""
        is_early = self._point == _POINTS[0]
        if self._vote.is_forced and not is_early:
            self._vote.ask()
            return
        if is_early and not updates_differ:
            return  # the weights still change so fast that even IID data give different statistics
        if Remedies.OLDER_NODE in self._handoff.remedies and self._point != _POINTS[-1]:
            return  # the common statistics lag behind the training, and most so early on
        if self._layers and self._handoff.progress.own.batches < self._layers.warm_up_batches:
            return
        self._has_compared = True
        found = spread(self._node.layout, self._common, own - self._common)
        if found > (HARMFUL if updates_differ else DIFFERENT):
            self._vote.ask()

    def keep_frozen(self) -> None:
        """Have the next step normalise by the common statistics, if the run has decided so."""
        layers, frozen = self._layers, self._frozen
        # after a restart, one step with the batch's statistics shows the gradient's usual norm
        is_ready = self._handoff.progress.trained.batches and not self._cannot_clip
        if layers is None or not (self._vote.has_passed and is_ready):
            self.release()
        elif frozen is None or not (layers.is_untouched and np.array_equal(frozen, self._common)):
            with self._handoff.inbox.locked():
                frozen = self._common.copy()
            with self._weights.lend(with_statistics=True) as (_, statistics):
                statistics[:] = frozen
            layers.freeze()
            self._set_frozen(frozen)

    def release(self) -> None:
        """Leave the layers' modes to the script again."""
        self._is_suspended = False
        if self._layers is not None and self._frozen is not None:
            self._layers.release()
            self._set_frozen(None)

    def _set_frozen(self, statistics: Vector | None) -> None:
        self._frozen, self._is_suspended = statistics, False
        if self._watch is not None:
            self._watch.clips_gradients = statistics is not None

    def suspend(self) -> None:
        """Release the layers while the script holds another model, which it may recalibrate."""
        was_frozen = self._is_suspended or self._frozen is not None
        self.release()
        self._is_suspended = was_frozen

    def resume(self) -> None:
        """Undo `suspend`, but write nothing before a step: the script may have loaded a file."""
        if self._layers is not None and self._is_suspended:
            self._layers.freeze()
            self._set_frozen(self._common[:0])
