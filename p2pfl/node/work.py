"""Helpers that run whole-vector work on the event loop without blocking it."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, Protocol

_FIRST_STEPS = 4
"""Chunks before the first yield, so that work on a small model never yields."""


class Spawn(Protocol):
    """Runs a coroutine in the node's TaskGroup."""

    def __call__(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Start the task, unless the node is shutting down."""
        ...


async def drive(work: Iterable[None] | None) -> None:
    """Exhaust chunked work, yielding to the event loop between chunks.

    On cancellation the remaining chunks are processed first, so a flow is never half applied.
    """
    steps = iter(work or ())
    try:
        for step, _ in enumerate(steps, start=1):
            if step >= _FIRST_STEPS:
                await asyncio.sleep(0)
    finally:
        for _ in steps:
            pass
