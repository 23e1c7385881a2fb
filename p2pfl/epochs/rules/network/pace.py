"""How often a member sends an update, and how large that is.

One update is under way at a time, except to a far neighbour (`window.py`).
The processor sets the period: sharing takes at most a fifth of the time in which the member could
train. The line sets the size: an update should reach the slowest neighbour within one period.
Beyond the size that costs little more than a pass, it grows only while the processor has room too.

Each member sends to every other, so n members put n(n - 1) messages on a shared line in a period.
A larger run therefore has longer periods, and its updates begin smaller; see `crowding`.
Periods are no longer than that, because stale updates cost more accuracy than small ones.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from p2pfl.epochs.rules.local.budget import cheap_bytes
from p2pfl.epochs.rules.model.products import MatrixPlace
from p2pfl.epochs.rules.model.update import BYTES_MAX
from p2pfl.epochs.rules.network.capacity import Capacity
from p2pfl.gossip.rules.pace import SHARE

CALLS_AT_ONCE = 3
"""A node calls so many neighbours at a time."""
_MEASURES_SHARE = 0.1
"""Of the bytes of a member's updates, for Adam's moments and running statistics."""
_ROOMY_VALUES = 1 << 14
"""So many cost about as much processor time as the request that carries them."""
_LEAST_VALUES = 1 << 10
"""The headers of a call and its reply take about so many bytes; fewer would hardly shorten it."""
_FILL = 0.7
"""Of a period, so that an update is usually there before the next is due."""
_BESIDE_SHARE = 0.75
"""Of the node's thread, while an accelerator trains; the rest is for answering in time."""
_IDLE = 0.25
"""The processor has room while sharing takes under this part of its fifth."""
_ALONE_SHARE, _ALONE_MIN_S = 0.02, 0.25
"""A member alone copies its model only for checkpoints, and for those who may come."""


def crowding(members: int) -> float:
    """Return how many turns of calls it takes to reach all other members; 1 in a small run.

    Periods grow by this factor, so that a node's messages per second do not grow with the run.
    """
    return max((members - 1) / CALLS_AT_ONCE, 1.0)


class UpdatePace:
    """The pace of one member; the thread that trains and the node's each write their own fields.

    Args:
        size: the model's trained values.
        least_s: the shortest period that peers allow.

    Attributes:
        count: the bytes of the next update; a single value takes about one.
        largest: its limit, and the bytes of each update in rounds.
        due: when it may be made.
        capacity: tells whether the line is too small for the members.
    """

    def __init__(self, size: int, least_s: float, matrices: Sequence[MatrixPlace] = ()) -> None:
        # in `transformer`, half of the values cost more time than a third, and gained nothing
        self.largest = min(max(size // 3, _ROOMY_VALUES), BYTES_MAX // 2)
        self._cheap = min(max(cheap_bytes(size, matrices), _ROOMY_VALUES), self.largest)
        self._most = self._cheap
        self._least_s = self._period_s = least_s
        self._delivered = self._cut = self._far = 0
        self.count = self._cheap // 4
        self.due = 0.0
        self._crowding = 1.0
        self._turn = self._updates = self._latest_measures = 0
        self._debt = self._step_s = 0.0
        self.capacity = Capacity(max(cheap_bytes(size, matrices) // 2, _LEAST_VALUES))

    def on_members(self, members: int, rank: int) -> None:
        """Take the number of members, and this one's place among them.

        Where more have come, each gets less of the line.
        """
        before, self._crowding = self._crowding, crowding(members)
        self._turn = max(rank - CALLS_AT_ONCE, 0)
        if self._crowding > before:
            self.count = max(round(self.count * (before / self._crowding) ** 2), _LEAST_VALUES)

    @property
    def can_measure(self) -> bool:
        """Whether the budget allows moments and statistics; in a crowd, members begin in turn."""
        return self._updates >= self._turn and not self._debt

    def on_measures(self, measures: int, nbytes: int) -> None:
        """Record how many of an update's `nbytes` were moments and statistics."""
        self._updates += 1
        self._latest_measures = measures
        self._debt = max(self._debt + measures - _MEASURES_SHARE * max(nbytes, self.count), 0.0)

    @property
    def closing_count(self) -> int:
        """The bytes of the last two updates. More of them gain nothing in `wide3` or `letters`.

        All stand idle while they travel, and a crowd's periods are long, so there they share one.
        """
        return round(max(2 / self._crowding, 1 / 2) * self.count)

    @property
    def is_cut_by_line(self) -> bool:
        """Whether most updates had under half of the bytes that cost the processor little."""
        return 2 * self._cut > self._delivered

    @property
    def is_far(self) -> bool:
        """Whether round trips have kept most updates waiting for over two periods."""
        return 2 * self._far > self._delivered

    def on_update(
        self, now: float, cost_s: float, step_s: float, nbytes: int, beside_s: float = 0.0
    ) -> None:
        """Record an update, the processor time of sharing since the last, and the latest step.

        Args:
            beside_s: further time of the node's, which holds up no step on an accelerator.
        """
        needed_s = max(cost_s / SHARE, beside_s / _BESIDE_SHARE) - cost_s
        pause_s = max(needed_s, self._least_s * self._crowding)
        self.due, self._period_s = now + pause_s, max(pause_s, step_s)
        self._step_s = step_s
        room = min(_IDLE * self._period_s / needed_s, 2) if needed_s > 0 else 1
        # an update that was far from full says nothing of what a full one would cost
        self._most = max(min(round(room * self.count), 4 * nbytes, self.largest), self._cheap)

    def on_copy(self, now: float, cost_s: float) -> None:
        """Record a copy of the model of a member alone."""
        self.due = now + max(cost_s / _ALONE_SHARE, _ALONE_MIN_S)

    def on_delivered(self, seconds: float, round_trip_s: float, *, may_grow: bool) -> None:
        """Record how long an update took; no size would have saved the round trip.

        Args:
            may_grow: all neighbours have it. A call that fails at once says nothing of the line.
        """
        allowed_s = max(_FILL * self._period_s, round_trip_s / 4)
        factor = allowed_s / max(seconds - round_trip_s, allowed_s / (2 if may_grow else 1))
        if may_grow and self._crowding > 1:
            rate = (self.count + self._latest_measures) * factor / allowed_s
            self.capacity.record(rate if factor < 2 else math.inf, self._step_s, self._period_s)
        if not may_grow:  # the time may be that of a wait for a silent neighbour
            factor = max(factor, 0.5)
        if factor < 1:  # the next update has no measures to carry
            factor = min(factor * (1 + self._latest_measures / self.count), 1)
        self.count = min(max(round(self.count * factor), _LEAST_VALUES), self._most)
        self._delivered += 1
        self._far += min(seconds, round_trip_s) > 2 * self._period_s
        self._cut += 2 * self.count < self._cheap
