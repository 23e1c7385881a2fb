"""The virtual-time event loop: ordering, deadlocks and paused hosts."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import Any

import pytest

from p2pfl.sim.loop import HOST, NS, Deadlock, Escape, HostContext, VirtualLoop, run


def current_loop() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop


def on_virtual_loop(test: Callable[[], Any]) -> Callable[[], None]:
    """Run a coroutine test on a new virtual loop."""
    return lambda: run(test())


@on_virtual_loop
async def test_time_is_whole_nanoseconds_and_a_day_costs_nothing() -> None:
    seen = [current_loop().now_ns]
    for seconds in (0.1, 0.2, 86_400.0, 1e-9):
        await asyncio.sleep(seconds)
        seen.append(current_loop().now_ns)
    day = 86_400 * NS
    assert seen == [0, NS // 10, 3 * NS // 10, 3 * NS // 10 + day, 3 * NS // 10 + day + 1]


@on_virtual_loop
async def test_simultaneous_callbacks_run_in_scheduling_order() -> None:
    calls: list[str] = []
    loop = current_loop()
    loop.call_at(1.0, calls.append, "first")
    loop.call_later(1.0, calls.append, "second")
    loop.call_at_ns(NS, calls.append, ("third",), None)
    loop.call_later(0.5, calls.append, "earlier")
    loop.call_soon(calls.append, "now")
    await asyncio.sleep(1.0)
    assert calls == ["now", "earlier", "first", "second", "third"]


@on_virtual_loop
async def test_a_cancelled_timer_is_not_called_and_does_not_move_time() -> None:
    handle = current_loop().call_later(100.0, pytest.fail, "was cancelled")
    assert handle.when() == 100.0
    handle.cancel()
    handle.cancel()
    assert handle.cancelled()
    await asyncio.sleep(1.0)
    assert current_loop().time() == 1.0
    await asyncio.sleep(100.0)


@on_virtual_loop
async def test_cancelled_timers_are_swept_out() -> None:
    loop, calls = current_loop(), []
    loop.call_later(0.5, calls.append, "kept")
    for _ in range(100):
        for timer in [loop.call_later(1000.0, pytest.fail) for _ in range(1000)]:
            timer.cancel()
    assert len(loop._timers) < 5000
    await asyncio.sleep(1.0)
    assert calls == ["kept"]


# --- stuck ---------------------------------------------------------------------------------------


async def _waits_for_ever(event: asyncio.Event) -> None:
    await event.wait()


def test_a_deadlock_names_the_waiting_tasks() -> None:
    host = HostContext("n7")

    async def main() -> None:
        await asyncio.sleep(2.0)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(
                _waits_for_ever(asyncio.Event()), name="exchanges", context=host.variables
            )
            current_loop().pause(HostContext("n9"))

    line = _waits_for_ever.__code__.co_firstlineno + 1
    with pytest.raises(Deadlock, match=r"nothing is scheduled at 2\.000 s") as stuck:
        run(main())
    assert "'exchanges'" in str(stuck.value)
    assert f"line {line}, in async _waits_for_ever" in str(stuck.value)
    assert "n9 is paused" in str(stuck.value)


def test_an_unhandled_error_ends_the_simulation() -> None:
    async def main() -> None:
        current_loop().call_later(1.0, lambda: 1 // 0)
        await asyncio.sleep(1e6)

    with pytest.raises(ZeroDivisionError):
        run(main())


# --- hosts ---------------------------------------------------------------------------------------


@on_virtual_loop
async def test_a_task_runs_in_the_context_of_its_host() -> None:
    async def calls(names: list[str]) -> None:
        await asyncio.sleep(1.0)
        host = HOST.get()
        names.append("the world" if host is None else host.name)

    names: list[str] = []
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(calls(names), context=HostContext("n1").variables)
        tasks.create_task(calls(names), context=HostContext("n2").variables)
        tasks.create_task(calls(names))
    assert names == ["n1", "n2", "the world"]


@on_virtual_loop
async def test_callbacks_of_a_paused_host_run_in_order_after_it_resumes() -> None:
    calls: list[tuple[str, float]] = []
    loop, host = current_loop(), HostContext("n1")

    def record(text: str) -> None:
        calls.append((text, loop.time()))

    for at in (3.0, 1.0, 2.0):
        loop.call_at(at, record, f"timer of {at:.0f} s", context=host.variables)
    loop.call_at(2.5, record, "somebody else")
    loop.pause(host)
    loop.call_soon(record, "what was due", context=host.variables)
    await asyncio.sleep(2.75)
    loop.resume(host)
    loop.resume(host)
    await asyncio.sleep(10.0)
    assert calls == [
        ("somebody else", 2.5),
        ("what was due", 2.75),
        ("timer of 1 s", 2.75),
        ("timer of 2 s", 2.75),
        ("timer of 3 s", 3.0),
    ]


@on_virtual_loop
async def test_a_task_group_cancels_its_tasks_in_the_order_in_which_they_were_made() -> None:
    async def waits(number: int, calls: list[int]) -> None:
        try:
            await asyncio.sleep(1e6)
        finally:
            calls.append(number)

    calls: list[int] = []

    async def group() -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(50):
                tasks.create_task(waits(number, calls))

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1.0):
            await group()
    assert calls == list(range(50))


# --- no way out ----------------------------------------------------------------------------------


def test_a_call_from_another_thread_fails_the_simulation_even_if_swallowed() -> None:
    def intrude(loop: VirtualLoop) -> None:
        with contextlib.suppress(Escape):
            loop.call_soon_threadsafe(print)

    async def main() -> None:
        thread = threading.Thread(target=intrude, args=(current_loop(),))
        thread.start()
        thread.join()
        await asyncio.sleep(1.0)

    with pytest.raises(Escape, match="another thread"):
        run(main())
