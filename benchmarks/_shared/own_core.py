"""Lets processes on one shared core tell the time as if each had a core of its own; Linux only.

Every process that wants the core gets as much of it as a parent that computes all the time. So by
the parent's CPU clock none of them waits for another, whatever else the machine does.
"""

from __future__ import annotations

import os
import selectors
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_POLL_S = 0.004
_REAL_SHARE = 0.001
"""Of real time that is added, so that the clock never stands still."""


@contextmanager
def one_core() -> Iterator[None]:
    """Keep this process, and those that it starts in the block, on a single core."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [max(cores)])
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


class ParentsClock:
    """Makes the parent's CPU time the clock of this process and of its event loops.

    Attributes:
        polling_s: the CPU time that waiting by this clock has cost.
    """

    def __init__(self) -> None:
        self.polling_s = 0.0
        clock = ~os.getppid() << 3 | 2  # as clock_getcpuclockid(3)
        time.monotonic = lambda: time.clock_gettime(clock) + _REAL_SHARE * time.perf_counter()
        select = selectors.DefaultSelector.select

        def wait(selector: Any, timeout: float | None = None) -> Any:
            if not timeout:
                return select(selector, timeout)
            due = time.monotonic() + timeout
            while True:
                began = time.thread_time()
                events = select(selector, max(due - time.monotonic(), _POLL_S))
                if events or time.monotonic() >= due:
                    return events
                self.polling_s += time.thread_time() - began

        selectors.DefaultSelector.select = wait
