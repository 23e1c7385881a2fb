"""The clocks and queues of a joined loop, which a simulation replaces."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any, Protocol

from p2pfl.ports import Clock
from p2pfl.support import system


class Channel[T](Protocol):
    """What is used of a `queue.SimpleQueue`."""

    def put(self, item: T) -> None:
        """Add an item."""
        ...

    def empty(self) -> bool:
        """Whether there is no item."""
        ...

    def get(self, *, timeout: float | None = None) -> T:
        """Wait for the oldest item; raises `queue.Empty` after `timeout` seconds."""
        ...


@dataclass(frozen=True, slots=True)
class Timing:
    """How a loop tells the time, and waits for its node; the defaults are those of a device.

    Attributes:
        cpu_clock: seconds for which the calling thread has computed.
        queued_s: seconds for which it has waited for a processor.
    """

    clock: Clock = time.perf_counter  # `monotonic` counts in ticks of 1/64 s on Windows
    cpu_clock: Clock = time.thread_time
    channel: Callable[[], Channel[Any]] = SimpleQueue
    queued_s: Clock = system.queued_s
