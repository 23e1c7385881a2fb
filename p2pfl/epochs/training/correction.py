"""Keeps this member's BatchNorm layers corrected towards the statistics of all members.

In training, each member normalises by its own batches, while the saved model normalises by the
statistics of all. If those differ, nobody has trained the model that is saved. The layers are left
alone until they do. From then on they stay corrected, since a switch may compile a model anew.

`rules/local/norm_correction.py` computes it, and `learning/pytorch/corrected_norms.py` applies it.
"""

from __future__ import annotations

from p2pfl.core.parameters.running_statistics import DIFFERENT
from p2pfl.core.update.norm_layers import BYPASSED, FREEZING_MAY_HELP, BatchNorms
from p2pfl.epochs.replication.handoff import Handoff
from p2pfl.epochs.rules.local.norm_correction import NormCorrection
from p2pfl.epochs.rules.model.update import BatchStatistics
from p2pfl.epochs.training.weighing import data_shares
from p2pfl.node.components import Components

_SPAN_BATCHES = 10
"""Statistics are measured over so many batches per member."""
_EARLY_BATCHES = 100
"""Until then spans are half as long, or the first steps' fast drift would hide differences."""
_BYTES_SHARE = 0.08
"""Statistics may take so much on top of the bytes that the pace allows a member's updates."""
_NEGLIGIBLE = 0.2
"""The correction's `length` stays below this while the members' statistics agree."""
_TRY_FREEZING = (
    f"the members' BatchNorm statistics differ much, and are corrected. {FREEZING_MAY_HELP}"
)


class Correction:
    """Runs in the training thread."""

    def __init__(self, node: Components, handoff: Handoff, layers: BatchNorms) -> None:
        self._node = node
        self._handoff = handoff
        self._layers = layers
        self._rule = NormCorrection(layers.channels)
        self._begin = 0  # of the span that is being measured
        self._unsent: BatchStatistics | None = None
        self._debt_bytes = 0.0
        self._is_on = self._has_differed = False

    def follow(self) -> None:
        """Call after each step, before its update is made."""
        handoff, work = self._handoff, self._handoff.progress.work
        # The progress would not do as a clock, since it stands still while a newcomer catches up.
        now, span = sum(one.batches for one in work.values()), _SPAN_BATCHES * len(work)
        if now < _EARLY_BATCHES * len(work):
            span //= 2
        was_on, self._is_on = self._is_on, handoff.remedies.corrects and not handoff.is_alone
        if not (self._is_on and was_on) or now < self._begin:
            self._begin = now
            return
        if now // span > self._begin // span:
            self._unsent = self._rule.record_own(self._begin, now, self._layers.take_statistics())
            self._begin = now
            self._update()
        self._compare()

    def _compare(self) -> None:
        """Take the peers' statistics, once this member has measured most of their span."""
        arrivals = self._handoff.batch_statistics
        for peer, theirs in arrivals.copy().items():
            if theirs.begin + theirs.end < 2 * self._begin:
                self._rule.compare(peer, arrivals.pop(peer))

    def _update(self) -> None:
        handoff = self._handoff
        self._compare()
        shares = data_shares(self._node, handoff.progress.work)
        present = {
            key: shares[key] for key in shares if key == handoff.me or key in handoff.present
        }
        correction = self._rule.correction(present)
        self._has_differed |= self._rule.length(correction) > _NEGLIGIBLE
        if not self._has_differed:
            return
        self._layers.correct_by(correction)
        if self._layers.is_bypassed:
            self._node.progress.warn_once(BYPASSED)
        if self._rule.spread(correction) > DIFFERENT:
            self._node.progress.warn_once(_TRY_FREEZING)

    def for_update(self, nbytes: int) -> BatchStatistics | None:
        """Return the latest statistics, if they are to travel with an update of this budget."""
        self._debt_bytes = max(self._debt_bytes - _BYTES_SHARE * nbytes, 0.0)
        if self._debt_bytes or self._unsent is None:
            return None
        statistics, self._unsent = self._unsent, None
        self._debt_bytes = len(statistics.values) + len(statistics.means)
        return statistics

    def resume(self) -> None:
        """Measure and correct the next forward passes, if the run says so."""
        if self._is_on:
            self._layers.apply()
        else:
            self.suspend()

    def suspend(self) -> None:
        """Have the layers run plainly until `resume`."""
        self._layers.suspend()

    def stop(self) -> None:
        """Make the layers plain for good, unless further steps follow."""
        self._is_on = False
        self._layers.remove()
