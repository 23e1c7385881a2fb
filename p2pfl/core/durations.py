"""Measures durations, and estimates them so that one stall does not decide.

Any measurement may include a moment in which the process was swapped out, frozen or asleep. A
schedule that trusted it would also put off the next measurement, which could correct it. So a long
duration counts only once it has been seen twice, and every pause has a bound.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

SMOOTHING = 0.2
"""Share of a new measurement in a moving average: about the last ten count."""
_RECENT = 5
_STALL_FACTOR = 4.0
"""A duration of so many times the usual is a stall, as it is for the timeout of a request."""
_UNCONFIRMED_PAUSE_S = 60.0


@dataclass(slots=True)
class StallFilter:
    """Keeps stalls out of a moving average, and leaves ordinary jitter in it."""

    _recent: tuple[float, ...] = ()

    @property
    def is_confirmed(self) -> bool:
        """Whether there is more than one measurement, so that a stall would have been noticed."""
        return len(self._recent) > 1

    def smoothed(self, mean_s: float, seconds: float, share: float = SMOOTHING) -> float:
        """Record a duration, and return the moving average `mean_s` with this share of it.

        Both are first cut to a multiple of the second longest recent duration. Cutting the average
        too makes it forget stalls that came first, or in a row.
        """
        self._recent = (*self._recent, seconds)[-_RECENT:]
        most_s = _STALL_FACTOR * sorted(self._recent)[-2:][0]
        mean_s, seconds = min(mean_s, most_s), min(seconds, most_s)
        return mean_s + share * (seconds - mean_s) if mean_s else seconds


class CostPause:
    """The pause that a recurring job earns: a multiple of the shorter of its last two runs.

    Args:
        factor: seconds of pause for each second of work.
        longest_s: the bound. After the first run, it is a minute at most.

    Attributes:
        seconds: the pause; 0 before the first run.
    """

    def __init__(self, factor: float, longest_s: float = 3600.0) -> None:
        self.seconds = 0.0
        self._factor = factor
        self._longest_s = longest_s
        self._previous_s = math.inf

    def record(self, took_s: float) -> float:
        """Record a run, and return the pause after it."""
        self.seconds = min(self._factor * min(took_s, self._previous_s), self._longest_s)
        if self._previous_s == math.inf:
            self.seconds = min(self.seconds, _UNCONFIRMED_PAUSE_S)
        self._previous_s = took_s
        return self.seconds


class Stopwatch:
    """Adds up the time of work that may overlap; it belongs to one thread, whose clock it gets.

    Attributes:
        seconds: up to the latest `start` or `stop`; any thread may read them.
    """

    def __init__(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        self.seconds = 0.0
        self._clock = clock
        self._running = 0
        self._read_at = 0.0

    def start(self) -> None:
        """A piece of work begins."""
        now = self._clock()
        if self._running:
            self.seconds += now - self._read_at
        self._read_at, self._running = now, self._running + 1

    def stop(self, *_: object) -> None:
        """One has ended."""
        now = self._clock()
        if self._running:
            self.seconds += now - self._read_at
        self._read_at, self._running = now, self._running - 1

    __enter__, __exit__ = start, stop
