"""Adds up the time of work that may overlap."""

from __future__ import annotations

from collections.abc import Callable


class Stopwatch:
    """Runs while any work is in progress; it belongs to one thread, whose clock it gets.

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
