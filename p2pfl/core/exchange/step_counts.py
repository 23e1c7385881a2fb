"""Measures how fast the members train, and how far this node is ahead of each.

Every release states its count of steps in packets and rumours, so nothing is sent for this.

A node that waits bounds its lead in steps, as in stale synchronous parallel training. It does not
match the members' speeds: two nodes that did so would keep each other slow after the slow member
has left. What a member's silence does depends on how long its count has stood still:

    a few of its usual gaps    the node waits
    up to `BREAK_S`            the node goes on at the member's speed, since that may be evaluating
    longer                     the member holds nobody back, and its speed is measured anew
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import median_low

BREAK_S = 60.0
_PATIENCE_GAPS = 3
"""A count is overdue after so many of its usual gaps, and `_PATIENCE_MIN_S`."""
_PATIENCE_MIN_S = 5.0
_GAPS_KEPT = 5
"""Their median counts, so that one stall does not lengthen the wait in the next."""
_MEMORY_S = 60.0
"""The time constant of the mean speed."""


@dataclass(slots=True)
class _Counter:
    """One member's count of steps.

    Attributes:
        changed_at: when the count last grew; minus infinity if it has not yet.
        gaps: the latest times between two changes.
        steps, seconds: sums that decay alike, and whose ratio is the speed.
        lead: the steps that this node has taken beyond the member's, since it was last behind.
        lead_max: covers the steps of which the news is under way. It never shrinks, or two nodes
            could each be too far ahead of the other.
    """

    count: int
    changed_at: float = -math.inf
    gaps: tuple[float, ...] = ()
    patience_s: float = 0.0
    steps: float = 0.0
    seconds: float = 0.0
    lead: int = 0
    lead_max: int = 0

    @property
    def speed(self) -> float:
        """The mean steps a second, once there is a gap."""
        return self.steps / self.seconds

    def advance(self, count: int, now: float) -> None:
        """Take a higher count."""
        steps = count - self.count
        gap_s = now - self.changed_at
        decay = math.exp(-gap_s / _MEMORY_S)
        self.count = count
        self.changed_at = now
        self.steps = decay * self.steps + steps
        self.seconds = decay * self.seconds + gap_s
        self.gaps = (*self.gaps, gap_s)[-_GAPS_KEPT:]
        self.patience_s = max(_PATIENCE_GAPS * median_low(self.gaps), _PATIENCE_MIN_S)
        # what this node did while the count was overdue is not held against it
        self.lead = max(min(self.lead, self.lead_max) - steps, 0)
        self.lead_max = max(self.lead_max, math.ceil(self.speed * self.patience_s))

    def room(self, now: float, rest_s: float) -> int:
        """Return how many more steps this node may take."""
        overdue_s = max(now - self.changed_at - self.patience_s - rest_s, 0.0)
        return max(self.lead_max + int(self.speed * overdue_s) - self.lead, 0)


class StepCounts:
    """Follows the counts of the members that train, and that of this node, `me`."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._counters: dict[str, _Counter] = {}
        self._stepping: dict[str, _Counter] = {}
        self._own_steps = 0

    def observe(self, own_steps: int, counts: Mapping[str, int], now: float, rest_s: float) -> None:
        """Take the present counts, and forget the members that are not among them.

        Args:
            counts: by id, with this node's if it trains.
            rest_s: the pause between all members' cycles while the swarm rests.
        """
        taken = own_steps - self._own_steps
        self._own_steps = own_steps
        known = self._counters
        self._counters = {}
        for member, count in counts.items():
            counter = known.get(member)
            if counter is None or count < counter.count:  # a crash sets a count back
                counter = _Counter(count)
            counter.lead += taken
            gap_s = now - counter.changed_at
            if count > counter.count and gap_s > BREAK_S + rest_s:
                counter = _Counter(count, now)  # a break says nothing of its speed
            elif count > counter.count and gap_s > 0:
                counter.advance(count, now)
            self._counters[member] = counter
        self._stepping = {
            member: counter
            for member, counter in self._counters.items()
            if counter.gaps and now - counter.changed_at <= BREAK_S + rest_s
        }

    def counts(self) -> dict[str, int]:
        """Return the counts of all that are not in a break."""
        return {member: counter.count for member, counter in self._stepping.items()}

    def speeds(self) -> dict[str, float]:
        """Return the steps a second of all that are not in a break."""
        return {member: counter.speed for member, counter in self._stepping.items()}

    def room(self, now: float, rest_s: float) -> dict[str, int]:
        """Return how many more steps this node may take beside each peer that is not in a break."""
        return {
            member: counter.room(now, rest_s)
            for member, counter in self._stepping.items()
            if member != self._me
        }
