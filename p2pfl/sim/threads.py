"""Runs blocking code in virtual time, such as a user's training loop.

The code gets a real thread that takes turns with the event loop: while one of them runs, the other
waits. So a run stays deterministic, and the code takes virtual time only where it calls `wait`.
"""

from __future__ import annotations

import asyncio
import ctypes
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from p2pfl.sim.isolation import outside
from p2pfl.sim.loop import Escape

_UNWINDING_S = 5.0
"""How long a signal waits for a thread that is inside one long call."""

_here = threading.local()
"""Holds the `turns` of a thread that `Turns.run` has started."""


class Killed(BaseException):
    """Raised in a thread whose task was cancelled, by this and every later `wait`."""


class Turns:
    """A thread that takes turns with the event loop.

    Args:
        turn: makes a context that the thread is in while it runs, and leaves while it waits.
    """

    def __init__(self, turn: Callable[[], AbstractContextManager[object]] = nullcontext) -> None:
        self._handler: Callable[[], object] | None = None
        self._woken: asyncio.Event | None = None
        self._turn = turn
        self._in_turn = ExitStack()
        self._requests = SimpleQueue[Callable[[], Awaitable[Any]] | None]()  # None: it has ended
        self._outcomes = SimpleQueue[Future[Any]]()

    async def run[T](self, function: Callable[..., T], /, *args: Any) -> T:
        """Run a function that may call `wait`; its exception is raised here."""
        result = Future[T]()

        def main() -> None:
            _here.turns = self
            try:
                with self._in_turn:
                    self._in_turn.enter_context(self._turn())
                    result.set_result(function(*args))
            except BaseException as error:
                result.set_exception(error)
            self._requests.put(None)

        thread = threading.Thread(target=copy_context().run, args=(main,), daemon=True)
        with outside():
            thread.start()
        while (request := self._next_request(thread)) is not None:
            outcome = Future[Any]()
            try:
                outcome.set_result(await request())
            except Exception as error:
                outcome.set_exception(error)
            except BaseException:
                self._kill()
                raise
            self._outcomes.put(outcome)
        return result.result()

    def wait[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """See the function `wait`."""
        self._check_interruption()
        self._in_turn.close()
        self._requests.put(request)
        outcome: Future[T] = self._outcomes.get()
        self._in_turn.enter_context(self._turn())
        return outcome.result()

    def interrupt(self, handler: Callable[[], object]) -> None:
        """Have the thread call this, as for a signal: in its `doze`, or before its next wait."""
        self._handler = handler
        if self._woken is not None:
            self._woken.set()

    def doze(self, seconds: float) -> None:
        """See the function `doze`."""

        async def until_woken(seconds: float) -> float:
            loop, self._woken = asyncio.get_running_loop(), asyncio.Event()
            timer = loop.call_later(seconds, self._woken.set)
            try:
                await self._woken.wait()
            finally:
                timer.cancel()
            return timer.when() - loop.time()

        while True:
            seconds = self.wait(partial(until_woken, seconds))
            self._check_interruption()
            if seconds <= 0:
                return

    def _check_interruption(self) -> None:
        handler, self._handler = self._handler, None
        if handler is not None:
            handler()

    def _next_request(self, thread: threading.Thread) -> Callable[[], Awaitable[Any]] | None:
        try:
            return self._requests.get()
        except BaseException:  # a signal; the thread would run on, within the context of its turn
            ident, killed = ctypes.c_ulong(thread.ident or 0), ctypes.py_object(Killed)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, killed)
            with suppress(Empty):
                self._kill(_UNWINDING_S)
            raise

    def _kill(self, timeout_s: float | None = None) -> None:
        while True:
            outcome = Future[Any]()
            outcome.set_exception(Killed())
            self._outcomes.put(outcome)
            if self._requests.get(timeout=timeout_s) is None:
                return


async def in_thread[T](function: Callable[..., T], /, *args: Any) -> T:
    """The `Executor` of functions that may call `wait`."""
    return await Turns().run(function, *args)


def wait[T](request: Callable[[], Awaitable[T]]) -> T:
    """Block this thread while the event loop awaits `request()`; return or raise its outcome.

    Raises:
        Killed: the thread's task was cancelled.
        Escape: the simulation has not started this thread.
    """
    return _own_turns().wait(request)


def _own_turns() -> Turns:
    turns: Turns | None = getattr(_here, "turns", None)
    if turns is None:
        raise Escape("a simulated program can use its swarm only in the thread that it began in")
    return turns


def sleep(seconds: float) -> None:
    """Let virtual time pass; raises as `wait`."""
    wait(partial(asyncio.sleep, seconds))


def doze(seconds: float) -> None:
    """As `sleep`, but an interruption is handled at once, as a signal is in `time.sleep`."""
    _own_turns().doze(seconds)


class VirtualQueue[T]:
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
