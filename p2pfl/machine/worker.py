"""Background work: tasks beside a block, and threads for what would block the event loop."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any
from weakref import WeakValueDictionary

from p2pfl.ports import Executor

log = logging.getLogger(__name__)


_PATIENCE_S = 30.0
"""A step may block for good, as on a stream without data, and must not prevent every start."""
_gates: WeakValueDictionary[asyncio.AbstractEventLoop, StartGate] = WeakValueDictionary()


@asynccontextmanager
async def background[T](**jobs: Coroutine[Any, Any, T]) -> AsyncIterator[list[asyncio.Task[T]]]:
    """Run named tasks in a `TaskGroup` for the duration of the block, and cancel them on exit."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(job, name=name) for name, job in jobs.items()]
        try:
            yield tasks
        finally:
            for task in tasks:
                task.cancel()


class Worker:
    """An `Executor` of a real node.

    The learner gets one with a single thread. glibc keeps a heap for each thread, so a learner that
    moved between two would leave a model of freed gradients in each.
    """

    def __init__(self, threads: int = 2) -> None:
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="p2pfl-worker")
        # all threads start now, since the last checkpoint needs one also when memory has run out
        have_started = threading.Event()
        try:
            for _ in range(threads):
                self._pool.submit(have_started.wait)
        finally:
            have_started.set()

    def __call__[T](self, function: Callable[..., T], /, *args: Any) -> Awaitable[T]:
        """Await `function(*args)`, run in a thread; its exception is raised here."""
        return asyncio.get_running_loop().run_in_executor(self._pool, function, *args)

    def close(self) -> None:
        """Cancel queued work and reject new work, without waiting for running calls."""
        self._pool.shutdown(wait=False, cancel_futures=True)


class StartGate:
    """Lets the nodes of one event loop start one at a time, while none of them trains.

    A task draws its initial weights, and often its split into training and test data, from the
    global random generators, which are seeded alike on all nodes. If another node's thread drew
    from them meanwhile, this node would get another model, and train on its peers' test rows.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._calls: set[asyncio.Future[None]] = set()

    @staticmethod
    def of_this_loop() -> StartGate:
        """Return the gate that all nodes of the running event loop share."""
        return _gates.setdefault(asyncio.get_running_loop(), StartGate())

    @asynccontextmanager
    async def closed(self) -> AsyncIterator[None]:
        """Wait for the learners' running calls, and hold back new ones during the block."""
        async with self._lock:
            if self._calls and (await asyncio.wait(self._calls, timeout=_PATIENCE_S))[1]:
                log.warning(
                    "another node of this program is in a long step; if that draws random numbers, "
                    "this node's initial weights and data split may differ from its peers'"
                )
            yield

    def guard(self, worker: Worker) -> Executor:
        """Return an executor for a learner, whose calls wait while the gate is closed."""

        async def run[T](function: Callable[..., T], /, *args: Any) -> T:
            async with self._lock:
                self._calls.add(call := asyncio.get_running_loop().create_future())
            try:
                return await worker(function, *args)
            finally:
                self._calls.remove(call)
                call.set_result(None)

        return run
