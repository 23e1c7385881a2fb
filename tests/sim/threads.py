"""Runs blocking code in virtual time, such as a user's training loop.

The code gets a real thread that takes turns with the event loop: while one of them runs, the other
waits. So a run stays deterministic, and the code takes virtual time only where it calls `wait`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar

from p2pfl.sim.isolation import outside

T = TypeVar("T")

_here = threading.local()
"""Holds the `turns` of a thread that `in_thread` has started."""


class Killed(BaseException):
    """Raised in a thread whose task was cancelled, by this and every later `wait`."""


class _Turns:
    """The two directions in which a thread and the event loop give way to each other.

    Attributes:
        requests: what the thread waits for; None when it has ended.
        outcomes: of those requests.
    """

    def __init__(self) -> None:
        self.requests = SimpleQueue[Callable[[], Awaitable[Any]] | None]()
        self.outcomes = SimpleQueue[Future[Any]]()


async def in_thread(function: Callable[..., T], /, *args: Any) -> T:
    """Run a function that may call `wait`; its exception is raised here."""
    turns = _Turns()
    result = Future[T]()

    def main() -> None:
        _here.turns = turns
        try:
            result.set_result(function(*args))
        except BaseException as error:
            result.set_exception(error)
        turns.requests.put(None)

    with outside():
        threading.Thread(target=copy_context().run, args=(main,), daemon=True).start()
    while (request := turns.requests.get()) is not None:
        outcome = Future[Any]()
        try:
            outcome.set_result(await request())
        except Exception as error:
            outcome.set_exception(error)
        except BaseException:
            _kill(turns)
            raise
        turns.outcomes.put(outcome)
    return result.result()


def _kill(turns: _Turns) -> None:
    while True:
        outcome = Future[Any]()
        outcome.set_exception(Killed())
        turns.outcomes.put(outcome)
        if turns.requests.get() is None:
            return


def wait(request: Callable[[], Awaitable[T]]) -> T:
    """Block this thread while the event loop awaits `request()`; return or raise its outcome.

    Raises:
        Killed: the thread's task was cancelled.
    """
    turns: _Turns = _here.turns
    turns.requests.put(request)
    outcome: Future[T] = turns.outcomes.get()
    return outcome.result()


def sleep(seconds: float) -> None:
    """Let virtual time pass; raises as `wait`."""
    wait(partial(asyncio.sleep, seconds))


class VirtualQueue(Generic[T]):
    """A `queue.SimpleQueue` whose `get` waits in virtual time."""

    def __init__(self) -> None:
        self._items = asyncio.Queue[T]()

    def put(self, item: T) -> None:
        """Add an item."""
        self._items.put_nowait(item)

    def empty(self) -> bool:
        """Whether there is no item."""
        return self._items.empty()

    def get(self, *, timeout: float | None = None) -> T:
        """Take the oldest item; raises as `wait`.

        Raises:
            Empty: none has come within `timeout` seconds.
        """
        if not self.empty():
            return self._items.get_nowait()
        return wait(partial(self._get, timeout))

    async def _get(self, timeout_s: float | None) -> T:
        try:
            async with asyncio.timeout(timeout_s):
                return await self._items.get()
        except TimeoutError:
            raise Empty from None
