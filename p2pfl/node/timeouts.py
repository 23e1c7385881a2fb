"""Timeouts that leave out the time in which this node did not run (`core/lateness.py`).

A reply may be waiting in the kernel all that time, so the peer has not been silent.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import ContextVar
from types import TracebackType
from typing import Self

from p2pfl.core.lateness import TIMER_S

STALLED_S: ContextVar[Callable[[], float]] = ContextVar("stalled_s", default=lambda: 0.0)
"""Reads `Lateness.stalled_s` of the node whose task is running.
As a context variable, it passes through any wrapper of a transport."""

MOST_ADDED_S = 30.0
"""For requests: one that a longer sleep has interrupted is unlikely to be answered."""
_LEAD_S = 0.001
"""Timers fire in their order, so this puts the check before the timeout after any stall."""


class RunningTimeout:
    """As `asyncio.timeout`, in seconds for which the node has run.

    Args:
        most_added_s: stalls put it off by no more than this.
    """

    def __init__(self, seconds: float, most_added_s: float = math.inf) -> None:
        self._seconds, self._most_added_s = seconds, most_added_s
        self._loop, self._read = asyncio.get_running_loop(), STALLED_S.get()
        self._timeout = asyncio.timeout(None)
        self._check: asyncio.TimerHandle | None = None
        self._due = self._stalled_before_s = self._added_s = 0.0

    async def __aenter__(self) -> Self:
        await self._timeout.__aenter__()
        self.restart(self._seconds)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._check is not None:
            self._check.cancel()
        await self._timeout.__aexit__(kind, error, traceback)

    def restart(self, seconds: float) -> None:
        """Allow so long from now on, unless the time has run out already."""
        self._due, self._stalled_before_s = self._loop.time() + seconds, self._read()
        self._schedule(0.0)

    def _schedule(self, added_s: float) -> None:
        if self._timeout.expired():
            return
        if self._check is not None:
            self._check.cancel()
        self._added_s = added_s
        self._timeout.reschedule(self._due + added_s)
        self._check = self._loop.call_at(self._due + added_s - _LEAD_S, self._allow_for_stalls)

    def _allow_for_stalls(self) -> None:
        stalled_s = self._read() - self._stalled_before_s
        # the first stall may have begun one timer before it was measured
        added_s = min(stalled_s + TIMER_S, self._most_added_s) if stalled_s else 0.0
        if added_s > self._added_s:
            self._schedule(added_s)
