"""For how long a node has waited in vain.

A wait is named by a *mark* of how far the awaited thing has come, such as a member's batches. The
time at one mark adds up over interruptions, so a member that crashes at every start cannot renew
the others' patience by coming back.
"""

from __future__ import annotations

from collections.abc import Collection

from p2pfl.core.limits import put_bounded

_MARKS_MAX = 4096
ASLEEP_S = 5.0
"""A node that looks less often has slept, which is no fault of those it waits for."""


class Waits:
    """Call `observe` several times a second."""

    def __init__(self, now: float) -> None:
        self._seconds: dict[str, float] = {}
        self._marks: Collection[str] = ()
        self._observed_at = now

    def observe(self, marks: Collection[str], now: float) -> None:
        """Take what is awaited from now on."""
        passed_s = min(now - self._observed_at, ASLEEP_S)
        for mark in self._marks:
            put_bounded(self._seconds, mark, self.seconds(mark) + passed_s, _MARKS_MAX)
        self._marks, self._observed_at = set(marks), now

    def seconds(self, mark: str) -> float:
        """Return the time spent at a mark."""
        return self._seconds.get(mark, 0.0)

    def forget(self) -> None:
        """Let the present wait begin anew."""
        for mark in self._marks:
            self._seconds.pop(mark, None)
