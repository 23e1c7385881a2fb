"""An asyncio event loop in virtual time, which jumps to the next timer when all tasks wait.

Tasks and callbacks inherit a `HostContext`. While a host is paused or stalled, its callbacks are
held; they run when it resumes. A stall also stops its computations, which `compute` models.

Time is in integer nanoseconds. Callbacks due at the same time run in the order of scheduling. If
all tasks wait and no timer is set, the loop raises `Deadlock` and names the tasks. It has no
selector and no executor, so real sockets and threads are unavailable.
"""

from __future__ import annotations

import asyncio
import heapq
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any, NoReturn

from p2pfl.errors import P2pflError

NS = 1_000_000_000
"""Nanoseconds per second."""
_MAX_TASKS_LISTED = 12
_SWEEP_THRESHOLD = 1000

HOST: ContextVar[HostContext | None] = ContextVar("host", default=None)
"""The host whose code is running; None for the simulator's own code."""


class Deadlock(RuntimeError):  # noqa: N818 (the name says it)
    """All tasks are waiting and no timer is scheduled."""


class Escape(P2pflError):  # noqa: N818
    """Simulated code used a real clock, socket, thread or process."""


class HostContext:
    """The loop's state for one host: whether it is paused or stalled, and its held callbacks.

    Args:
        name: shown in error messages.

    Attributes:
        variables: tasks and callbacks started in this context belong to the host.
        stalls: those in effect, which began at `stalled_since_ns`.
        stalled_ns: the length of all earlier ones.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_paused = False
        self.stalls: list[object] = []
        self.stalled_since_ns = self.stalled_ns = 0
        self.held: list[_Handle] = []
        self.variables = Context()
        self.variables.run(HOST.set, self)


class _Handle:
    """A scheduled callback, like `asyncio.TimerHandle` without the debugging state."""

    __slots__ = ("args", "callback", "context", "is_cancelled", "loop", "when_ns")

    def __init__(
        self,
        loop: VirtualLoop,
        when_ns: int,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> None:
        self.loop, self.when_ns, self.callback, self.args = loop, when_ns, callback, args
        self.context = copy_context() if context is None else context
        self.is_cancelled = False

    def cancel(self) -> None:
        """Cancel the callback and release its arguments."""
        if not self.is_cancelled:
            self.is_cancelled = True
            self.callback, self.args = _nothing, ()
            self.loop.cancelled += self.when_ns > self.loop.now_ns

    def cancelled(self) -> bool:
        """Whether it was cancelled."""
        return self.is_cancelled

    def when(self) -> float:
        """When it is due, in virtual seconds."""
        return self.when_ns / NS


class _Task(asyncio.Task[Any]):
    """A task hashed by creation order, so that a task group's set cancels deterministically."""

    def __init__(
        self, coro: Any, number: int, context: Context | None, loop: VirtualLoop, name: str | None
    ) -> None:
        # before asyncio enters the task in its own set of all
        self.number = number
        super().__init__(coro, context=context, loop=loop, name=name)

    def __hash__(self) -> int:
        return self.number


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop whose clock starts at 0 and advances without waiting.

    Attributes:
        now_ns, now_s: the current virtual time.
        cancelled: number of cancelled timers still in the heap.
        failure: an `Escape` or unhandled exception. The loop raises it on its next iteration, so it
            cannot be swallowed.

    Raises:
        Deadlock: from `run_until_complete`, if no task can ever continue.
        Escape: on use of sockets, subprocesses or executors.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now_ns, self.now_s = 0, 0.0
        self._due: deque[_Handle] = deque()
        self._timers: list[tuple[int, int, _Handle]] = []
        self._when_idle: list[tuple[int, int, _Handle]] = []
        self._serial = 0
        self._tasks_made = 0
        self.failure: BaseException | None = None
        self._has_failed = False
        self.cancelled = 0
        self._paused: dict[HostContext, None] = {}

    # --- time -----------------------------------------------------------------------------------

    def time(self) -> float:
        """Virtual seconds."""
        return self.now_s

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> _Handle:
        """Schedule a callback after those that are already due."""
        handle = _Handle(self, self.now_ns, callback, args, context)
        self._due.append(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> _Handle:
        """Like `call_soon`; asyncio's Ctrl-C handler uses it.

        Raises:
            Escape: if called from another thread; the loop raises it too.
        """
        if threading.get_ident() != self._thread_id:  # type: ignore[attr-defined]
            self._refuse(f"another thread calls {callback!r}; a simulation has only one")
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> _Handle:
        """Schedule a callback `delay` seconds from now."""
        return self.call_at_ns(self.now_ns + _ns(delay), callback, args, context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> _Handle:
        """Schedule a callback at `when` seconds."""
        return self.call_at_ns(_ns(when), callback, args, context)

    def call_at_ns(
        self,
        when: int,
        callback: Callable[..., Any],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> _Handle:
        """Schedule a callback at `when` nanoseconds; ties run in the order of scheduling."""
        handle = _Handle(self, when, callback, args, context)
        self._serial += 1
        heapq.heappush(self._timers, (when, self._serial, handle))
        if self.cancelled > _SWEEP_THRESHOLD and 2 * self.cancelled > len(self._timers):
            # most timeouts get cancelled, so compact the heap occasionally
            self._timers = [timer for timer in self._timers if not timer[2].is_cancelled]
            heapq.heapify(self._timers)
            self.cancelled = 0
        return handle

    def call_when_idle(self, when: float, callback: Callable[[], Any]) -> None:
        """Schedule a callback at `when` seconds, once nothing else is left to run at that time."""
        self._serial += 1
        handle = _Handle(self, _ns(when), callback, (), None)
        heapq.heappush(self._when_idle, (handle.when_ns, self._serial, handle))

    def _run_once(self) -> None:
        due, timers, idle = self._due, self._timers, self._when_idle
        if not due:
            while timers and timers[0][2].is_cancelled:
                heapq.heappop(timers)
                self.cancelled -= 1
            if idle and (not timers or idle[0][0] < timers[0][0]):
                heapq.heappush(timers, heapq.heappop(idle))
            if timers:
                self.now_ns = max(self.now_ns, timers[0][0])
                self.now_s = self.now_ns / NS
            elif not self._stopping:  # type: ignore[attr-defined]
                raise Deadlock(self._describe_waiters())
        if self.failure is not None and not self._has_failed:
            # raise only once: the tasks that get cancelled still need the loop to clean up
            self._has_failed = True
            raise self.failure
        while timers and timers[0][0] <= self.now_ns:
            due.append(heapq.heappop(timers)[2])
        for _ in range(len(due)):
            handle = due.popleft()
            if handle.is_cancelled:
                continue
            if self._paused:
                host = handle.context.get(HOST)
                if host is not None and (host.is_paused or host.stalls):
                    host.held.append(handle)
                    continue
            try:
                handle.context.run(handle.callback, *handle.args)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:  # any exception fails the simulation
                self.failure = error

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Fail the simulation on an unhandled exception, which asyncio would only log."""
        self.failure = context.get("exception") or RuntimeError(context.get("message"))

    # --- hosts ----------------------------------------------------------------------------------

    def pause(self, host: HostContext) -> None:
        """Hold all callbacks of a host."""
        host.is_paused = True
        self._paused[host] = None

    def resume(self, host: HostContext) -> None:
        """Release a host's held callbacks, in order."""
        if host.is_paused:
            host.is_paused = False
            self._run_held(host)

    def stall(self, host: HostContext) -> Callable[[], None]:
        """Take the processor from a host; return a function that ends this stall only."""
        if not host.stalls:
            host.stalled_since_ns = self.now_ns
        host.stalls.append(stall := object())
        self._paused[host] = None
        return partial(self._end_stall, host, stall)

    def release(self, host: HostContext) -> None:
        """End a host's pause and all its stalls, so that its process can end."""
        for stall in list(host.stalls):
            self._end_stall(host, stall)
        self.resume(host)

    def _end_stall(self, host: HostContext, stall: object) -> None:
        if stall in host.stalls:
            host.stalls.remove(stall)
            if not host.stalls:
                host.stalled_ns += self.now_ns - host.stalled_since_ns
                self._run_held(host)

    def _run_held(self, host: HostContext) -> None:
        if not (host.is_paused or host.stalls):
            del self._paused[host]
            self._due.extend(host.held)
            host.held.clear()

    def create_task(  # type: ignore[override]
        self,
        coro: Any,
        *,
        name: str | None = None,
        context: Context | None = None,
        **_: Any,
    ) -> asyncio.Task[Any]:
        """Create a task with a deterministic hash."""
        self._tasks_made += 1
        return _Task(coro, self._tasks_made, context, self, name)

    def _describe_waiters(self) -> str:
        tasks = sorted(asyncio.all_tasks(self), key=hash)
        head = f"nothing is scheduled at {self.time():.3f} s; {len(tasks)} tasks wait"
        paused = [f"{host.name} is paused" for host in self._paused]
        waits = map(asyncio.format_call_graph, tasks[:_MAX_TASKS_LISTED])
        return "\n".join([head, *paused, *waits])

    # --- isolation ------------------------------------------------------------------------------

    def _refuse(self, what: str) -> NoReturn:
        """Raise `Escape` here and again on the loop's next iteration."""
        self.failure = error = Escape(what)
        raise error

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Any, *args: Any
    ) -> NoReturn:
        """Reject threads, which run in real time.

        Raises:
            Escape: always.
        """
        self._refuse(f"{func!r} wants a thread; inside a simulation use the injected executor")

    async def _no_socket(self, *_: Any, **__: Any) -> NoReturn:
        """Reject sockets, which run in real time.

        Raises:
            Escape: always.
        """
        self._refuse("a real socket is asked for; inside a simulation use the transport")

    create_connection = create_server = create_datagram_endpoint = _no_socket


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion on a new virtual loop."""
    return asyncio.run(main, loop_factory=VirtualLoop)


def stall_meter() -> Callable[[], float]:
    """Return a function that tells for how long the calling host has been stalled since now."""
    loop, host = asyncio.get_running_loop(), HOST.get()
    if host is None or not isinstance(loop, VirtualLoop):
        return lambda: 0.0

    def stalled_s(before_s: float = 0.0) -> float:
        lasting_ns = loop.now_ns - host.stalled_since_ns if host.stalls else 0
        return (host.stalled_ns + lasting_ns) / NS - before_s

    return partial(stalled_s, stalled_s())


async def compute(seconds: float) -> None:
    """Wait until the calling host has had its processor for so long."""
    stalled_s, made_up_s = stall_meter(), 0.0
    loop = asyncio.get_running_loop()
    ends = loop.time() + seconds
    await asyncio.sleep(seconds)
    while stalled_s() > made_up_s:
        made_up_s = stalled_s()
        await asyncio.sleep(ends + made_up_s - loop.time())


def _nothing() -> None:
    """Replace the callback of a cancelled handle."""


def _ns(seconds: float) -> int:
    """Convert to nanoseconds, rounding up so that a timer never fires early."""
    return -int(-seconds * NS // 1)
