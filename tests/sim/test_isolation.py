"""The guards against real clocks, sockets and threads."""

from __future__ import annotations

import asyncio
import logging
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from p2pfl.sim.isolation import isolated, outside
from p2pfl.sim.loop import Escape, VirtualLoop

CLOCKS = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns")


def run_isolated(main: Callable[[], Awaitable[Any]]) -> Any:
    """Run a coroutine on a virtual loop with the guards on."""
    loop = VirtualLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner, isolated(loop):
        return runner.run(main())


def in_a_task(escape: Callable[[], Any]) -> Callable[[], Awaitable[None]]:
    """Attempt the escape in a child task, as a node would."""

    async def main() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_calls(escape))
        await asyncio.sleep(1.0)

    return main


async def _calls(escape: Callable[[], Any]) -> None:
    await asyncio.sleep(1.0)
    found = escape()
    if hasattr(found, "__await__"):
        await found


def swallowed(escape: Callable[[], Any]) -> Callable[[], Any]:
    async def suppressed() -> None:
        with suppress(Exception):
            await _calls(escape)

    return suppressed


def _thread() -> None:
    threading.Thread(target=print).start()


def _pool() -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int)


def _process() -> None:
    subprocess.Popen([sys.executable, "-c", ""])


def _executor() -> Awaitable[Any]:
    return asyncio.get_running_loop().run_in_executor(None, int)


ESCAPES = {
    "thread": _thread,
    "pool": _pool,
    "socket": socket.socket,
    "process": _process,
    "executor": _executor,
    "to_thread": lambda: asyncio.to_thread(int),
    "connection": lambda: asyncio.open_connection("127.0.0.1", 1),
    "server": lambda: asyncio.start_server(lambda *_: None, "127.0.0.1", 0),
    **{clock: lambda clock=clock: getattr(time, clock)() for clock in CLOCKS},
}


@pytest.mark.parametrize("name", ESCAPES)
def test_an_escape_fails_the_simulation_even_if_swallowed(name: str) -> None:
    for escape in (ESCAPES[name], swallowed(ESCAPES[name])):
        with pytest.raises((Escape, ExceptionGroup)) as escaped:
            run_isolated(in_a_task(escape))
        error: BaseException = escaped.value
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        assert isinstance(error, Escape)


def test_an_escape_is_reported_by_file_and_line() -> None:
    def escape() -> float:
        return time.monotonic()

    line = escape.__code__.co_firstlineno + 1
    with pytest.raises(Escape, match=rf"time.monotonic\(\) is read in .*test_isolation.py:{line};"):
        run_isolated(in_a_task(swallowed(escape)))


def test_outside_suspends_the_guards() -> None:
    async def main() -> float:
        await asyncio.sleep(3600.0)
        with outside():
            began = time.monotonic()
            threading.Thread(target=int).start()
            return time.monotonic() - began

    assert 0 <= run_isolated(main) < 60


def test_a_log_line_may_have_a_time(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        logging.getLogger("p2pfl.node").warning("said in a simulation")

    run_isolated(main)
    assert caplog.records[0].message == "said in a simulation"
    assert caplog.records[0].created > 1e9


def test_the_guards_are_removed_even_after_an_escape() -> None:
    before = [getattr(time, name) for name in CLOCKS]
    with pytest.raises(Escape):
        run_isolated(in_a_task(swallowed(lambda: time.monotonic())))
    assert [getattr(time, name) for name in CLOCKS] == before
    assert time.monotonic() > 0
    thread = threading.Thread(target=int)
    thread.start()
    thread.join()
    socket.socket().close()
    subprocess.run([sys.executable, "-c", ""], check=True)
