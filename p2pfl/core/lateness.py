"""The time in which a node did not run, measured by how late a timer fires.

A *stall* lasts from when the timer was due until the node runs again. Its cause may be a busy
processor, swapping or a freeze. It is no evidence about peers or links, so whoever judges those by
a duration leaves the stalls out.

Each stall adds to a debt, which the time of running pays off. A node is *overloaded* from a debt
of several seconds until that is paid, so it must stand still for over half of the time.

A peer cannot tell a stall from a slow line, so packets list the sender's latest stalls. They have
only durations, and no clocks are compared.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Iterable, Mapping
from typing import NamedTuple

TIMER_S = 0.2
"""The usual length of the timer."""

_STALL_S = 0.05
"""Shorter delays are usual beside a thread that trains; `links/cpu_load.py` allows for them."""
_WATCHFUL_S, _SHORT_TIMER_S = 1.0, 0.01
"""A timer misses the part of a stall before it is due, so short timers follow each stall."""
_OVERLOAD_S, _DEBT_PER_STALL_S = 6.0, 2.0
"""One stall adds only so much, since a device that has slept is not overloaded."""
_TOLD, _TOLD_FOR_S = 8, 2.0
"""A packet lists so many stalls at most, of those that have ended within so long."""
_TELLING_S = 0.5
"""A transfer that takes so long besides all stalls is slow, however long those were."""
STALLS = "stalls"
"""The name of the extension."""
_FORMAT = struct.Struct("<HH")
"""Milliseconds since a stall's end, and of its length."""
_LENGTH_MAX_MS = 2**16 - 1


class Stall(NamedTuple):
    """A time in which a node did not run, by this node's clock."""

    began: float
    ended: float


def overlap_s(stalls: Iterable[Stall], since: float, until: float) -> float:
    """Return how much of a time span these stalls of one node cover."""
    return sum(max(min(one.ended, until) - max(one.began, since), 0.0) for one in stalls)


def is_recovering(stalls: Iterable[Stall], now: float) -> bool:
    """Whether a node has run for less time since one of its stalls than that has lasted.

    It then has a backlog to work off. A node that is starved is always in that state.
    """
    return any(now - one.ended < min(one.ended - one.began, _TOLD_FOR_S) for one in stalls)


def is_due_to_stalls(seconds: float, stalled_s: float) -> bool:
    """Whether stalls explain a transfer's time, so that it says nothing of the line.

    Otherwise its whole time counts, since a slow line goes on moving bytes during a stall.
    """
    return stalled_s > 0 and seconds - stalled_s < min(stalled_s, _TELLING_S)


def claimed_stalls(extensions: Mapping[str, bytes], now: float) -> tuple[Stall, ...]:
    """Return the stalls that a packet lists; none if the list is malformed."""
    data = extensions.get(STALLS)
    if not data or len(data) % _FORMAT.size or len(data) > _TOLD * _FORMAT.size:
        return ()
    return tuple(
        Stall(now - (ago_ms + length_ms) / 1000, now - ago_ms / 1000)
        for ago_ms, length_ms in _FORMAT.iter_unpack(data)
    )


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
        self._stalls = deque[Stall](maxlen=_TOLD)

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
        self.stalled_s(now)
        self._due = math.inf

    def stalled_s(self, now: float) -> float:
        """Return the length of all stalls so far; two readings give that of those between them.

        It records one that has just ended, since other work may get its turn before the timer.
        """
        if (late_s := now - self._due) > _STALL_S:
            self._stalls.append(Stall(self._due, now))
            self._due = self._resumed_at = now
            self._stalled_s += late_s
            self._debt_s = min(self._debt_s + min(late_s, _DEBT_PER_STALL_S), _OVERLOAD_S)
            self.is_overloaded |= self._debt_s == _OVERLOAD_S
        return self._stalled_s

    def is_recovering(self, now: float) -> bool:
        """See the function of that name."""
        self.stalled_s(now)
        return is_recovering(self._stalls, now)

    def extensions(self, now: float) -> dict[str, bytes]:
        """Return the latest stalls as extensions of a packet; nothing if there were none."""
        if now > self._due:
            self.stalled_s(now)
        if now - self._resumed_at >= _TOLD_FOR_S:
            return {}
        told = b"".join(
            _FORMAT.pack(_milliseconds(now - one.ended), _milliseconds(one.ended - one.began))
            for one in self._stalls
            if now - one.ended < _TOLD_FOR_S
        )
        return {STALLS: told}


def _milliseconds(seconds: float) -> int:
    return min(max(round(1000 * seconds), 0), _LENGTH_MAX_MS)
