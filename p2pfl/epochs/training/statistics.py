"""Averages the running statistics of norm layers, and freezes them if a member's key says so.

By default BatchNorm is corrected (`correction.py`). With `train.freeze_batchnorm = true`, all
average their statistics at one point of the run, and normalise by that mean from then on, as in
FixBN (arXiv:2303.06530). That is better for disjoint classes, but ruins many other scripts.

The frozen statistics are those of the common model, so checkpoints and late members have them too.
`learning/pytorch/frozen_gradients.py` keeps the training stable while they are frozen.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.update.optimizer_watch import OptimizerWatch
from p2pfl.epochs.replication.handoff import Handoff, OwnStatistics
from p2pfl.epochs.rules.local.author import statistics_of
from p2pfl.epochs.rules.model.common import WEIGHT_MAX
from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.training.correction import Correction
from p2pfl.epochs.training.vote import Vote
from p2pfl.epochs.training.weighing import data_shares
from p2pfl.epochs.training.weights import LocalWeights
from p2pfl.node.components import Components

_TENTH = DONE // 10
_SKIPPED_MAX = 16
"""A `GradScaler` may skip the first steps while it halves its scale from 2**16. No hook sees those
either, and a refusal cannot be taken back."""
_UNSEEN = (
    "this member's steps are compiled or written by hand, so their gradients cannot be clipped; "
    "clip them yourself, and set train.freeze_batchnorm = true"
)
_OTHER_BUFFERS = "not all shared buffers belong to torch's own norm layers; try GroupNorm"
_FORBIDDEN = "BatchNorm is not corrected: another member has train.freeze_batchnorm = false"
_UNKNOWN = (
    "the shared running statistics are not of torch's own norm layers, so they are only averaged; "
    "with different data the result may score poorly, so try GroupNorm"
)


class RunningStatistics:
    """Runs in the training thread."""

    def __init__(
        self,
        node: Components,
        handoff: Handoff,
        weights: LocalWeights,
        watch: OptimizerWatch | None,
        vote: Callable[[Remedies, str], Vote],
    ) -> None:
        self._node = node
        self._handoff = handoff
        self._weights = weights
        layers = node.learner.norm_layers
        self._layers = layers if layers and layers.can_freeze else None
        self.correction: Correction | None = None
        if layers and layers.batch_norms and node.config.train.freeze_batchnorm:
            self.correction = Correction(node, handoff, layers.batch_norms)
        self._watch = watch
        if watch is not None:
            watch.measures_gradients = bool(self._layers) and node.config.train.freeze_batchnorm
        self._vote = vote(Remedies.FREEZE_BATCHNORM, "")
        if self._vote.is_forced and not self._common.size:
            node.progress.warn_once("train.freeze_batchnorm does nothing without shared statistics")
        self.is_averaging = False  # for freezing; a `change` would disturb that mean
        self._frozen: Vector | None = None  # what it has written into the layers
        self._is_suspended = False
        self._steps = 0

    @property
    def _cannot_clip(self) -> bool:
        return not (self._vote.is_forced or self._watch is None or self._watch.has_seen_steps)

    @property
    def _common(self) -> Vector:
        return self._handoff.common()[self._node.layout.trained_size :]

    @property
    def await_freezing(self) -> bool:
        """Whether a key asks for freezing, and its point of the run is yet to come."""
        is_wanted = self._layers is not None and Remedies.WANTS_FREEZING in self._handoff.remedies
        return is_wanted and self._vote.is_open

    def change(self, own: Vector, shares: Mapping[str, float]) -> Vector:
        """Return what moves the common statistics towards this member's, by its share."""
        handoff = self._handoff
        if self._vote.has_passed or not own.size:
            return own[:0]
        # the statistics of an absent member would be those of an earlier model
        present = sum(shares[key] for key in shares if key == handoff.me or key in handoff.present)
        return statistics_of(own, self._common, shares[handoff.me] / present)

    def average_with(self, members: Collection[str], own: Vector | None = None) -> None:
        """Send this member's part of an exact mean; all `members` must do the same."""
        handoff = self._handoff
        if self._vote.has_passed or not self._common.size:
            return
        if own is None:
            with self._weights.lend_statistics() as statistics:
                own = statistics.copy()
        if not np.abs(own).max() <= WEIGHT_MAX:  # its next update reports that
            return
        shares = data_shares(self._node, handoff.progress.work)
        among = {key: shares[key] for key in shares if key == handoff.me or key in members}
        handoff.send(OwnStatistics(own, among))

    def follow(self) -> None:
        """Call after each step, before its update is made."""
        if not self._common.size:
            return
        handoff, vote = self._handoff, self._vote
        if vote.is_forced and Remedies.WANTS_FREEZING not in handoff.remedies:
            handoff.send(Remedies.WANTS_FREEZING)
        is_wanted = vote.is_forced or vote.has_passed or Remedies.WANTS_FREEZING in handoff.remedies
        self._steps += 1
        if self._watch is not None:
            self._watch.measures_gradients = is_wanted and not vote.is_forbidden
        if is_wanted:
            self._prepare_freezing()
        elif not (vote.is_forbidden or handoff.is_alone):
            self._check_correction()
        vote.follow(is_quiet=not (is_wanted or vote.obstacle))
        if self.correction is not None:
            self.correction.follow()

    def _check_correction(self) -> None:
        flags, warn = self._handoff.remedies, self._node.progress.warn_once
        if Remedies.NO_FREEZE_BATCHNORM in flags:
            warn(_FORBIDDEN)
        elif self._node.learner.norm_layers is None:
            warn(_UNKNOWN)

    def _prepare_freezing(self) -> None:
        """Send this member's part of the mean when it is time, and ask once all have."""
        handoff, vote, reached = self._handoff, self._vote, self._handoff.progress.own.reached
        if self._layers is None:
            vote.obstacle = _OTHER_BUFFERS
        elif self._cannot_clip and self._steps > _SKIPPED_MAX:
            vote.obstacle = _UNSEEN
        # after a tenth of the run, or up to three if the statistics need them to settle
        plan = max(one.plan for one in handoff.progress.work.values())
        settled = round(self._layers.warm_up_batches) * DONE // plan if self._layers else 0
        point = min(max(settled, _TENTH), 3 * _TENTH)
        if self.is_averaging:
            others = (one for key, one in handoff.progress.others.items() if key in handoff.present)
            if reached > point + _TENTH or all(one.reached >= point for one in others):
                self.is_averaging = False
                vote.ask()
        elif reached >= point and vote.is_open and len(handoff.present) > 1:
            self.average_with(handoff.present, self._layers.since_mark() if self._layers else None)
            self.is_averaging = True
        self._mark_if_due()

    def _mark_if_due(self) -> None:
        """Keep the first batches out of the statistics that may be frozen.

        A twentieth of the initial variance of 1 can exceed a layer's true variance. Freezing that
        cost a small convnet two points in a run of 300 steps.
        """
        layers, batches = self._layers, self._handoff.progress.own.batches
        if layers and self._vote.is_open and 2 * batches >= layers.warm_up_batches:
            layers.mark()

    def prepare_next_step(self) -> None:
        """Freeze or correct the layers, as the run has decided."""
        layers, frozen = self._layers, self._frozen
        # after a restart, one step with the batch's statistics shows the gradient's usual norm
        is_ready = self._handoff.progress.trained.batches and not self._cannot_clip
        if layers is None or not (self._vote.has_passed and is_ready):
            self._thaw()
            if self.correction is not None:
                self.correction.resume()
        elif frozen is None or not (layers.is_untouched and np.array_equal(frozen, self._common)):
            with self._handoff.inbox.lock:
                frozen = self._common.copy()
            with self._weights.lend_statistics() as statistics:
                statistics[:] = frozen
            self.release()
            layers.freeze()
            self._set_frozen(frozen)

    def release(self) -> None:
        """Make the layers plain, and leave their modes to the script again."""
        self._thaw()
        if self.correction is not None:
            self.correction.stop()

    def _thaw(self) -> None:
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
        self._thaw()
        self._is_suspended = was_frozen
        if self.correction is not None:
            self.correction.suspend()

    def resume(self) -> None:
        """Undo `suspend`, but write nothing before a step: the script may have loaded a file."""
        if self._layers is not None and self._is_suspended:
            self._layers.freeze()
            self._set_frozen(self._common[:0])
        elif self.correction is not None:
            self.correction.resume()
