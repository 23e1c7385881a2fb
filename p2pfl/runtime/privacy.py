"""When a private node spends its budget. The guarantee does not depend on anything here.

Whoever still trains when the others have spent pulls the model to its own data. So nodes tell each
other how much is left, adjust their pace to finish together, and stop once half have finished.
In a study, a site keeps a pace of its own only while all the others keep it too.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from statistics import median

from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.support.units import duration_text

PACE_MAX = 2.0
"""A node that is behind or ahead of the others steps up to so many times faster or slower."""
_ABREAST = 0.95
"""Sites are abreast if one has this share of the other's steps left; a peer's count comes late."""


def study_hours(minutes: float | None) -> float:
    """Return the hours over which a study with this time limit spreads its private steps."""
    # Steps that the limit cuts off would have added their share of noise for nothing.
    return min(PrivacyConfig().hours, math.inf if minutes is None else minutes / 120)


def is_half_spent(shares: Collection[float | None]) -> bool:
    """Return whether training ends, given every trainer's share left; None if it is not private."""
    return 2 * sum(left == 0 for left in shares) >= len(shares)


class Spending:
    """Schedules the private steps of one node.

    Args:
        study_hours: over which its study spreads the steps; None without a study.

    Attributes:
        activity: what the node does or waits for, in words.
        is_stepping: it has a budget and enough members.
        is_over: it takes no more steps, unless new data or members arrive.
    """

    def __init__(
        self, budget: Budget, cycle_min_s: float, study_hours: float | None = None
    ) -> None:
        self.budget, self.activity, self.is_over = budget, "starting", False
        self.is_stepping = False
        self._cycle_min_s, self._study_hours = cycle_min_s, study_hours
        self._stepped_at, self._mixes = -math.inf, -1

    def wait_s(
        self, now: float, members: int, others: Collection[float | None], mixes: int
    ) -> float:
        """Seconds until the next step; 0 counts it as taken, infinite waits for something else.

        Args:
            members: live nodes, this one included.
            others: the share of its steps that each live peer has left; None if it is not private.
            mixes: exchanges so far.
        """
        config, own = self.budget.config, self.budget.share_left
        has_ended = is_half_spent([own, *others])
        self.is_over = not own or (has_ended and (members >= config.members or own < 1))
        self.is_stepping = not self.is_over and members >= config.members
        if not own:
            self.activity = "spent: mixes, does not train"
        elif self.is_over:
            self.activity = "half the swarm has spent its budget: mixes, does not train"
        elif members < config.members:
            self.activity = f"waits for {config.members} nodes (privacy.members), has {members}"
        else:
            usual = median([own, *(min(left, 1.0) for left in others if left is not None)])
            hours = self._hours(others)
            every_s = max(3600 * hours / config.steps, self._cycle_min_s)
            every_s *= min(max(usual / own, 1 / PACE_MAX), PACE_MAX)
            source = "privacy.hours" if hours == config.hours else "the study's pace"
            self.activity = f"a step every {duration_text(every_s)} ({source})"
            if (wait_s := self._stepped_at + every_s - now) > 1e-6:
                return wait_s
            if members == 1 or mixes > self._mixes:
                self._stepped_at, self._mixes = now, mixes
                return 0.0
            self.activity = "waits for an exchange"
        return math.inf

    def follow_run(self, waiting: str) -> None:
        """Take the state of a run by epochs, which schedules the steps in place of `wait_s`."""
        self.is_over = not self.budget.steps_left
        self.is_stepping = not (self.is_over or waiting)
        self.activity = "spent" if self.is_over else waiting or "spread over the run"

    def _hours(self, others: Collection[float | None]) -> float:
        """The node's own, unless they have taken it ahead of or behind a site of its study."""
        hours, own = self.budget.config.hours, self.budget.share_left
        if self._study_hours is None:
            return hours
        if hours < self._study_hours:
            is_apart = any(own < _ABREAST * left for left in others if left)
        else:
            is_apart = any(left < _ABREAST * own for left in others if left)
        return self._study_hours if is_apart else hours
