"""An answer that is made once for all who ask at about the same time.

Rule of the file: what anybody may ask for costs a bounded share of a processor, however many ask.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Generic, TypeVar

from p2pfl.ports import Clock

TTL_FACTOR = 20.0
"""An answer is good for so many times the time that it took: 5 % of a processor at most."""

T = TypeVar("T")


class Cached(Generic[T]):
    """An answer that is made again when somebody asks and the last one has aged.

    Args:
        make: makes it.
        fresh_s: how long it is good at least.
        clock: monotonic seconds.
    """

    def __init__(
        self, make: Callable[[], T], fresh_s: float = 0.0, clock: Clock = time.monotonic
    ) -> None:
        self._make = make
        self._fresh_s = fresh_s
        self._clock = clock
        self._made: tuple[float, T] | None = None

    def __call__(self) -> T:
        """The latest answer that is still good, or a new one."""
        began = self._clock()
        if self._made is None or began > self._made[0]:
            found = self._make()
            took_s = self._clock() - began
            self._made = began + max(self._fresh_s, TTL_FACTOR * took_s), found
        return self._made[1]
