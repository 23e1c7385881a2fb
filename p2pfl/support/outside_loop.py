"""Lets a call run an event loop of its own, also in a notebook, which already runs one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress


def run_outside_loop[T](function: Callable[[], T]) -> T:
    """Call `function`, in a separate thread if this one runs an event loop."""
    running = None
    with suppress(RuntimeError):
        running = asyncio.get_running_loop()
    if running is None:
        return function()
    with ThreadPoolExecutor(1, "p2pfl-loop") as thread:
        return thread.submit(function).result()
