"""A timeout that ends a request which makes no progress, and never one that is merely slow.

On a shared line, nobody can know how long a request should take. If a slow one were given up and
sent again, both copies would fill the line. So the transport reports whether its bytes still move.
It finds the timeout in a context variable, which passes through any wrapper of a transport.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass

_READINGS = 4
"""Of the progress, within one timeout."""


@dataclass(slots=True)
class Progress:
    """The transport sets `read`, whose result changes while the request or its reply moves."""

    read: Callable[[], object] = lambda: None


PROGRESS: ContextVar[Progress | None] = ContextVar("progress", default=None)
"""The progress of the current task's request, if an `inactivity_timeout` watches it."""


@asynccontextmanager
async def inactivity_timeout(idle_s: float, most_s: float) -> AsyncIterator[None]:
    """Raise `TimeoutError` after `idle_s` without progress, or after `most_s` in all."""
    loop, progress = asyncio.get_running_loop(), Progress()
    latest = loop.time() + most_s

    def look(before: object) -> None:
        nonlocal timer
        if (reading := progress.read()) != before and not timeout.expired():
            timeout.reschedule(min(loop.time() + idle_s, latest))
        timer = loop.call_later(idle_s / _READINGS, look, reading)

    async with asyncio.timeout(idle_s) as timeout:
        timer = loop.call_later(idle_s / _READINGS, look, None)
        PROGRESS.set(progress)
        try:
            yield
        finally:
            timer.cancel()
            PROGRESS.set(None)
