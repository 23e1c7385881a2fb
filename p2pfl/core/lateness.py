"""The time in which a node did not run, measured by how late a timer fires.

A *stall* lasts from when the timer was due until the node runs again. Its cause may be a busy
processor, swapping or a freeze. It is no evidence about peers or links, so whoever judges those by
a duration leaves the stalls out.

Each stall adds to a debt, which the time of running pays off. A node is *overloaded* from a debt
of several seconds until that is paid, so it must stand still for over half of the time.
"""

from __future__ import annotations

import math

_STALL_S = 0.05
"""Shorter delays are usual beside a thread that trains; `links/cpu_load.py` allows for them."""
_WATCHFUL_S, _SHORT_TIMER_S = 1.0, 0.01
"""A timer misses the part of a stall before it is due, so short timers follow each stall."""
_OVERLOAD_S, _DEBT_PER_STALL_S = 6.0, 2.0
"""One stall adds only so much, since a device that has slept is not overloaded."""


class Lateness:
    """Measures the stalls of one node.

    Attributes:
        is_overloaded: see the module.
    """

    def __init__(self) -> None:
        self.is_overloaded = False
        self._due = math.inf
        self._stalled_s = self._debt_s = 0.0
        self._resumed_at = -math.inf

    def start_timer(self, now: float, longest_s: float) -> float:
        """Return for how long to sleep; call `stop_timer` afterwards."""
        is_watchful = now - self._resumed_at < _WATCHFUL_S
        seconds = min(longest_s, _SHORT_TIMER_S) if is_watchful else longest_s
        self._due = now + seconds
        self._debt_s = max(self._debt_s - seconds, 0.0)
        self.is_overloaded &= self._debt_s > 0
        return seconds

    def stop_timer(self, now: float) -> None:
        """The timer has fired, or was cancelled."""
        self._observe(now)
        self._due = math.inf

    def stalled_s(self, now: float) -> float:
        """Return the length of all stalls so far; two readings give that of those between them."""
        self._observe(now)
        return self._stalled_s

    def _observe(self, now: float) -> None:
        """Record a stall that has just ended; other work may get its turn before the timer."""
        if (late_s := now - self._due) > _STALL_S:
            self._due = self._resumed_at = now
            self._stalled_s += late_s
            self._debt_s = min(self._debt_s + min(late_s, _DEBT_PER_STALL_S), _OVERLOAD_S)
            self.is_overloaded |= self._debt_s == _OVERLOAD_S
