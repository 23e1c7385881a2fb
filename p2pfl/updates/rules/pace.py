"""How often a member sends an update, and how large that is.

One update is under way at a time. The processor sets the period: sharing takes at most a fifth of
it. The line sets the size: an update should reach the slowest neighbour within one period.
"""

from __future__ import annotations

from p2pfl.core.cycle.pace import SHARE
from p2pfl.updates.rules.update import VALUES_MAX

_SHARE_MAX, _SHARE_MIN = 0.02, 0.001
"""Of the model's values."""
_ROOMY_VALUES = 1 << 14
"""So many cost about as much processor time as the request that carries them."""
_LEAST_VALUES = 1 << 8
"""Fewer would hardly shorten that request. On a thin line, small and frequent updates are best:
in `thin-line`, 300 values every 4 steps end 3.7 points above 2,000 every 13."""
_FILL = 0.7
"""Of a period, so that an update is usually there before the next is due."""
_ALONE_SHARE, _ALONE_MIN_S = 0.02, 0.25
"""A member alone copies its model only for checkpoints, and for those who may come."""


class UpdatePace:
    """The pace of one member; the thread that trains and the node's each write their own fields.

    Args:
        size: the model's trained values.
        least_s: the shortest period that peers allow.

    Attributes:
        count: the values of the next update.
        due: when it may be made.
    """

    def __init__(self, size: int, least_s: float) -> None:
        self._most = min(max(round(_SHARE_MAX * size), _ROOMY_VALUES), VALUES_MAX)
        self._least = min(max(round(_SHARE_MIN * size), _LEAST_VALUES), self._most)
        self._least_s = self._period_s = least_s
        self._delivered = self._cut = 0
        self.count = max(self._most // 4, self._least)
        self.due = 0.0

    @property
    def closing_count(self) -> int:
        """The values of the last two updates, after which the rest is dropped."""
        return min(2 * self.count, VALUES_MAX)

    @property
    def is_cut_by_line(self) -> bool:
        """Whether most updates had under half of the values that a free line would carry."""
        return 2 * self._cut > self._delivered

    def on_update(self, now: float, cost_s: float, step_s: float) -> None:
        """Record an update, the processor time of sharing since the last, and the latest step."""
        pause_s = max(cost_s / SHARE - cost_s, self._least_s)
        self.due, self._period_s = now + pause_s, max(pause_s, step_s)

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
        self.count = min(max(round(self.count * max(factor, 0.5)), self._least), self._most)
        self._delivered += 1
        self._cut += 2 * self.count < self._most
