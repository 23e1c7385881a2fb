from __future__ import annotations

import asyncio
import threading
from contextlib import closing

import pytest

from p2pfl.machine.worker import Worker

PATIENCE_S = 60.0


async def test_two_functions_run_beside_the_event_loop_and_their_ends_are_awaited() -> None:
    """A checkpoint is written while a step is trained."""
    here, there = threading.Event(), threading.Event()

    def meet(ours: threading.Event, theirs: threading.Event) -> bool:
        ours.set()
        return theirs.wait(PATIENCE_S)

    with closing(Worker()) as worker:
        met = worker(meet, here, there), worker(meet, there, here)
        assert await asyncio.gather(*met) == [True, True]
        with pytest.raises(ZeroDivisionError):
            await worker(divmod, 1, 0)


async def test_a_closed_worker_rejects_new_work_and_cancels_queued_work() -> None:
    worker, started, over = Worker(), threading.Barrier(3), threading.Event()

    def work() -> bool:
        started.wait(PATIENCE_S)
        return over.wait(PATIENCE_S)

    running = [worker(work) for _ in range(2)]
    started.wait(PATIENCE_S)
    waiting = worker(over.wait, PATIENCE_S)
    worker.close()
    over.set()
    assert await asyncio.gather(*running) == [True, True]
    with pytest.raises(asyncio.CancelledError):
        await waiting
    with pytest.raises(RuntimeError):
        worker(pow, 2, 2)
