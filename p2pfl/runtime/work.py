"""Helpers for the event loop: whole-vector work that does not block it, and timeouts."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Protocol, Self

import numpy as np

from p2pfl.core.lateness import TIMER_S
from p2pfl.core.parameters import Vector, chunks
from p2pfl.ports import REQUEST_PROGRESS, Executor, RequestProgress, Scratch
from p2pfl.support.pages import page_out

_READINGS = 4
"""How often a request's progress is read within one `inactivity_timeout`."""

MOST_ADDED_S = 30.0
"""To a request's timeout, for stalls. After a longer sleep it is unlikely to be answered."""

STALLED_S: ContextVar[Callable[[], float]] = ContextVar("stalled_s", default=lambda: 0.0)
"""Reads `Lateness.stalled_s` of the node whose task is running.
As a context variable, it passes through any wrapper of a transport."""

type Post = Callable[[Callable[[], None]], None]
"""Has the node's thread call a function, without waiting for it."""


class Lock(AbstractContextManager[object, None], Protocol):
    """What is used of a `threading.Lock`."""

    def acquire(self, blocking: bool = True) -> bool:
        """Take it; False if it is taken and the caller would not wait."""

    def release(self) -> None:
        """Give it back."""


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


async def wait_at_most(event: asyncio.Event, timeout_s: float | None) -> None:
    """Return once the event is set, or after so long."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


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
        await wait_at_most(self._event, timeout_s)


class RunningTimeout:
    """As `asyncio.timeout`, but without the time in which this node did not run.

    A reply may have waited in the kernel all that time, so the peer has not been silent.

    Args:
        most_added_s: stalls put it off by no more than this.
    """

    def __init__(self, seconds: float, most_added_s: float = math.inf) -> None:
        self._seconds, self._most_added_s = seconds, most_added_s
        self._loop, self._read = asyncio.get_running_loop(), STALLED_S.get()
        self._timeout = asyncio.timeout(None)
        self._timer: asyncio.TimerHandle | None = None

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
        if self._timer is not None:
            self._timer.cancel()
        await self._timeout.__aexit__(kind, error, traceback)

    def restart(self, seconds: float) -> None:
        """Allow so long from now on, unless the time has run out already."""
        if self._timer is not None:
            self._timer.cancel()
        if self._timeout.when() is None:
            due = self._loop.time() + seconds
            self._timer = self._loop.call_at(due, self._on_timer, due, self._read(), 0.0)

    def _on_timer(self, due: float, stalled_before_s: float, added_s: float) -> None:
        stalled_s = self._read() - stalled_before_s
        # the first stall may have begun one timer before it was measured
        owed_s = min(stalled_s + TIMER_S, self._most_added_s) if stalled_s else 0.0
        if owed_s > added_s:
            self._timer = self._loop.call_at(
                due + owed_s, self._on_timer, due, stalled_before_s, owed_s
            )
        else:
            self._timeout.reschedule(due)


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

    async def __call__[T](self, function: Callable[..., T], /, *args: Any) -> T:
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
