"""A time-based cache that bounds the CPU cost of public endpoints.

The lifetime of a value grows with the time that it took to compute.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from p2pfl.core.durations import CostPause
from p2pfl.ports import Clock

TTL_FACTOR = 20.0
"""Lifetime as a multiple of the computation time: at most 5 % of a core."""
_TTL_MAX_S = 10.0


class Cached[T]:
    """A value that is recomputed on demand once it has expired.

    Args:
        make: computes the value.
        fresh_s: minimum lifetime.
        clock: monotonic seconds; `time.monotonic` is too coarse on Windows to see the cost.
    """

    def __init__(
        self, make: Callable[[], T], fresh_s: float = 0.0, clock: Clock = time.perf_counter
    ) -> None:
        self._make = make
        self._fresh_s = fresh_s
        self._clock = clock
        self._ttl = CostPause(TTL_FACTOR, _TTL_MAX_S)
        self._entry: tuple[float, T] | None = None

    def __call__(self) -> T:
        """Return the cached value, recomputing it if necessary."""
        began = self._clock()
        if self._entry is None or began > self._entry[0]:
            value = self._make()
            took_s = self._clock() - began
            self._entry = began + max(self._fresh_s, self._ttl.record(took_s)), value
        return self._entry[1]
