"""Decides which steps begin at the common model instead of the local weights.

The local weights always lean towards their member's data, since they hold its unsent training. If
the members' data differ, the network learns to rely on that: every member's loss is low, while the
common model, which is the one that is saved, scores poorly. FedAvg avoids this by beginning each
round at the common model. Here some steps do, and they are added to the local weights as usual.

A private member's unsent training is mostly its own noise, in full, while the common model has the
mean of everybody's. So a private member begins at the common model as often as it may.
"""

from __future__ import annotations

from collections.abc import Callable

from p2pfl.epochs.replication.handoff import Handoff
from p2pfl.epochs.rules.model.common import Move
from p2pfl.epochs.rules.plan.remedies import Remedies
from p2pfl.epochs.training.vote import Vote
from p2pfl.epochs.training.weights import LocalWeights

_EVERY = 3
_PER_UPDATE = 3
"""Such a step does not see those since the last update, so many of them would overshoot."""
_START_BATCHES, _START_UPDATES = 100, 16
"""A member judges the data until it is past both. Later on, all have learnt what their rows have in
common, so that even the updates of IID data disagree."""
_CARRIED_MIN = 0.5
"""Of the unsent training. If updates carry less, such a step repeats much that it does not see."""
_CARRIED_UPDATES = 6
"""That share is a moving average over so many updates, since matrices take turns in them."""


class CommonSteps:
    """Runs in the training thread."""

    def __init__(
        self,
        handoff: Handoff,
        weights: LocalWeights,
        vote: Callable[[Remedies, str], Vote],
        *,
        is_private: bool,
    ) -> None:
        self._is_private = is_private
        self._handoff = handoff
        obstacle = "they would round this member's master weights; use torch.autocast instead"
        self._vote = vote(Remedies.COMMON_STEPS, obstacle if weights.has_masters else "")
        self._steps = self._since_update = self._update = 0
        self._updates = 0
        self._carried = 0.0

    def on_update(self, move: Move, unsent_norm: float) -> None:
        """Take an own update, and the norm that it would have had without compression."""
        flags = self._handoff.remedies
        self._updates += unsent_norm > 0
        if not unsent_norm or flags & (Remedies.WANTS_COMMON_STEPS | Remedies.NO_COMMON_STEPS):
            return
        carried = move.squared_norm / unsent_norm**2
        # the first update does not count, since it is kept small until the link is measured
        self._carried += (carried - self._carried) / min(self._updates - 1 or 1, _CARRIED_UPDATES)
        if self._updates > _CARRIED_UPDATES and self._carried < _CARRIED_MIN:
            self._handoff.send(Remedies.NO_COMMON_STEPS | Remedies.THIN_UPDATES)

    @property
    def _is_at_start(self) -> bool:
        progress = self._handoff.progress
        is_first_start = progress.own.batches <= progress.trained.batches
        is_early = is_first_start and self._updates <= _START_UPDATES
        return is_early or progress.own.batches <= _START_BATCHES

    def is_next(self, *, updates_differ: bool) -> bool:
        """Count a step, and return whether the next one is to begin at the common model."""
        handoff, vote = self._handoff, self._vote
        is_wanted = vote.is_forced or self._is_private
        if is_wanted and Remedies.WANTS_COMMON_STEPS not in handoff.remedies:
            handoff.send(Remedies.WANTS_COMMON_STEPS)
        if vote.is_open and (is_wanted or (updates_differ and self._is_at_start)):
            vote.ask()
        vote.follow(is_quiet=Remedies.THIN_UPDATES in handoff.remedies and not is_wanted)
        self._steps += 1
        is_turn = self._is_private or self._steps % _EVERY == 0
        if not is_turn or not vote.has_passed or len(handoff.present) == 1:
            return False
        if self._update != handoff.drafted:
            self._update, self._since_update = handoff.drafted, 0
        self._since_update += 1
        return self._since_update <= _PER_UPDATE
