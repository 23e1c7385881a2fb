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

from p2pfl.updates.replication.handoff import Handoff
from p2pfl.updates.rules.plan.remedies import Remedies
from p2pfl.updates.training.vote import Vote
from p2pfl.updates.training.weights import Weights

_EVERY = 3
_PER_UPDATE = 3
"""Such a step does not see those since the last update, so many of them would overshoot."""


class CommonSteps:
    """Runs in the training thread."""

    def __init__(
        self,
        handoff: Handoff,
        weights: Weights,
        vote: Callable[[Remedies, str], Vote],
        *,
        is_private: bool,
    ) -> None:
        self._is_private = is_private
        self._handoff = handoff
        obstacle = "they would round this member's master weights; use torch.autocast instead"
        self._vote = vote(Remedies.COMMON_STEPS, obstacle if weights.has_masters else "")
        self._steps = self._since_update = self._update = 0

    def is_next(self, *, is_needed: bool) -> bool:
        """Count a step, and return whether the next one is to begin at the common model."""
        handoff, vote = self._handoff, self._vote
        if vote.is_open and (vote.is_forced or is_needed or self._is_private):
            vote.ask()
        vote.follow()
        self._steps += 1
        is_turn = self._is_private or self._steps % _EVERY == 0
        if not is_turn or not vote.has_passed or len(handoff.present) == 1:
            return False
        if self._update != handoff.drafted:
            self._update, self._since_update = handoff.drafted, 0
        self._since_update += 1
        return self._since_update <= _PER_UPDATE
