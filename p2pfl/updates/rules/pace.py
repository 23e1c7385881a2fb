"""How often a member sends an update, and how large that is.

One update is under way at a time, except to a far neighbour (`window.py`).
The processor sets the period: sharing takes at most a fifth of
it. The line sets the size: an update should reach the slowest neighbour within one period.
Beyond the size that costs little more than a pass, it grows only while the processor has room too.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pfl.core.cycle.pace import SHARE
from p2pfl.updates.rules.budget import cheap_bytes, has_factors
from p2pfl.updates.rules.products import Matrix
from p2pfl.updates.rules.update import BYTES_MAX

_SHARE_MIN = 0.001
"""Of the model's values."""
_ROOMY_VALUES = 1 << 14
"""So many cost about as much processor time as the request that carries them."""
_LEAST_VALUES = 1 << 8
"""Fewer would hardly shorten that request. On a thin line, small and frequent updates are best:
in `thin-line`, 300 values every 4 steps end 3.7 points above 2,000 every 13."""
_FILL = 0.7
"""Of a period, so that an update is usually there before the next is due."""
_FACTORS_PERIOD = 3
"""Times the shortest period, on a thin line. A small update costs about twice the processor time
with factors, so there are fewer and larger ones."""
_IDLE = 0.25
"""The processor has room while sharing takes under this part of its fifth."""
_ALONE_SHARE, _ALONE_MIN_S = 0.02, 0.25
"""A member alone copies its model only for checkpoints, and for those who may come."""


class UpdatePace:
    """The pace of one member; the thread that trains and the node's each write their own fields.

    Args:
        size: the model's trained values.
        least_s: the shortest period that peers allow.

    Attributes:
        count: the bytes of the next update; a single value takes about one.
        due: when it may be made.
    """

    def __init__(self, size: int, least_s: float, matrices: Sequence[Matrix] = ()) -> None:
        self._size, self._matrices = size, matrices
        # in `transformer`, half of the values cost more time than a third, and gained nothing
        self._largest = min(max(size // 3, _ROOMY_VALUES), BYTES_MAX // 2)
        self._cheap = min(max(cheap_bytes(size, matrices), _ROOMY_VALUES), self._largest)
        self._most = self._cheap
        self._least = min(max(round(_SHARE_MIN * size), _LEAST_VALUES), self._cheap // 8)
        self._least_s = self._period_s = least_s
        self._delivered = self._cut = self._far = 0
        self.count = self._cheap // 4
        self.due = 0.0

    @property
    def closing_count(self) -> int:
        """The bytes of the last two updates. More of them gain nothing in `wide3` or `letters`."""
        return 2 * self.count

    @property
    def is_cut_by_line(self) -> bool:
        """Whether most updates had under half of the bytes that cost the processor little."""
        return 2 * self._cut > self._delivered

    @property
    def is_far(self) -> bool:
        """Whether round trips have kept most updates waiting for over two periods."""
        return 2 * self._far > self._delivered

    def on_update(self, now: float, cost_s: float, step_s: float, nbytes: int) -> None:
        """Record an update, the processor time of sharing since the last, and the latest step."""
        is_costly = self.is_cut_by_line and has_factors(self._size, self._matrices, self.count)
        needed_s = cost_s / SHARE - cost_s
        pause_s = max(needed_s, self._least_s * (_FACTORS_PERIOD if is_costly else 1))
        self.due, self._period_s = now + pause_s, max(pause_s, step_s)
        room = min(_IDLE * self._period_s / needed_s, 2) if needed_s > 0 else 1
        # an update that was far from full says nothing of what a full one would cost
        self._most = max(min(round(room * self.count), 4 * nbytes, self._largest), self._cheap)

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
        self._far += min(seconds, round_trip_s) > 2 * self._period_s
        self._cut += 2 * self.count < self._cheap
