"""Background work: tasks beside a block, and threads for what would block the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any, TypeVar

T = TypeVar("T")


@asynccontextmanager
async def background(**jobs: Coroutine[Any, Any, T]) -> AsyncIterator[list[asyncio.Task[T]]]:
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

    def __call__(self, function: Callable[..., T], /, *args: Any) -> Awaitable[T]:
        """Await `function(*args)`, run in a thread; its exception is raised here."""
        return asyncio.get_running_loop().run_in_executor(self._pool, function, *args)

    def close(self) -> None:
        """Cancel queued work and reject new work, without waiting for running calls."""
        self._pool.shutdown(wait=False, cancel_futures=True)
