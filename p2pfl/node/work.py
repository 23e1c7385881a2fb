"""Helpers that run whole-vector work on the event loop without blocking it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Protocol, TypeAlias, TypeVar

import numpy as np

from p2pfl.core.parameters import Vector, chunks
from p2pfl.node.timeouts import MOST_ADDED_S, RunningTimeout
from p2pfl.ports import REQUEST_PROGRESS, Executor, RequestProgress, Scratch
from p2pfl.support.pages import page_out

T = TypeVar("T")

_READINGS = 4
"""How often a request's progress is read within one `inactivity_timeout`."""

Post: TypeAlias = Callable[[Callable[[], None]], None]
"""Has the node's thread call a function, without waiting for it."""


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
            if step > 1:  # work of a single chunk never yields
                await asyncio.sleep(0)
    finally:
        for _ in steps:
            pass


class Signal:
    """Wakes all who wait, whenever something has changed."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wake them."""
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self, timeout_s: float | None) -> None:
        """Return at the next change, or after so long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._event.wait()


@asynccontextmanager
async def inactivity_timeout(idle_s: float, most_s: float) -> AsyncIterator[None]:
    """Raise `TimeoutError` after `idle_s` without progress, or after `most_s` in all.

    On a shared line, nobody can know how long a request should take. If a slow one were given up
    and sent again, both copies would fill the line. So the transport says whether its bytes move.
    """
    loop, progress = asyncio.get_running_loop(), RequestProgress()
    latest = loop.time() + most_s
    timer: asyncio.TimerHandle

    def look(before: object) -> None:
        nonlocal timer
        if (reading := progress.read()) != before:
            timeout.restart(min(idle_s, latest - loop.time()))
        timer = loop.call_later(idle_s / _READINGS, look, reading)

    async with RunningTimeout(idle_s, MOST_ADDED_S) as timeout:
        timer = loop.call_later(idle_s / _READINGS, look, None)
        REQUEST_PROGRESS.set(progress)
        try:
            yield
        finally:
            timer.cancel()
            REQUEST_PROGRESS.set(None)


class Serial:
    """An executor for the methods of a learner, which must run one at a time."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._lock = asyncio.Lock()

    async def __call__(self, function: Callable[..., T], /, *args: Any) -> T:
        """Await the function's result, once it is its turn."""
        async with self._lock:
            return await self._executor(function, *args)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[Executor]:
        """Wait until no other call runs, and keep the others waiting."""
        async with self._lock:
            yield self._executor


async def copy_of(weights: Vector, out: Vector | None = None) -> Vector:
    """Copy a model, (d,) float32, without holding up the event loop; into `out` if given."""
    copy = np.empty_like(weights) if out is None else out
    await drive(copying(weights, copy))
    return copy


def copying(weights: Vector, out: Vector) -> Iterator[None]:
    """Return the work of copying a model, (d,) float32."""
    for at in chunks(weights.size):
        out[at] = weights[at]
        page_out(out)
        yield


async def frozen_copy(weights: Vector, scratch: Scratch) -> Vector:
    """As `copy_of`, for a model that nobody will change; a large one then lives in a file."""
    return await copy_of(weights, scratch(weights.nbytes).view(np.float32))
