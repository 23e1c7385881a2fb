"""Guards that keep a simulation deterministic by rejecting access to the real world.

While a world runs, its thread may not start threads or processes, create sockets, or read a real
clock (except in a few allowed packages). A violation raises `Escape` at the call site and again
from the event loop, so it cannot be swallowed.
"""

from __future__ import annotations

import logging
import socket
import subprocess  # nosec B404 # only to refuse it
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn

from p2pfl.sim.loop import Escape, VirtualLoop

log = logging.getLogger(__name__)

_CLOCKS = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns")
_GUARDED: list[tuple[Any, str, str]] = [
    (threading.Thread, "start", "a thread is started"),
    (socket.socket, "__init__", "a socket is made"),
    (subprocess.Popen, "__init__", "a process is started"),
    *((time, name, f"time.{name}() is read") for name in _CLOCKS),
]
"""They are replaced for a world's lifetime; an audit hook could never be removed again."""
_MAY_READ_CLOCKS = frozenset(
    {"logging", "torch", "numpy", "rich", "threading", "concurrent", "queue", "gc", "ray"}
)
"""Packages whose clock reads do not affect results, such as log timestamps and lock timeouts."""
_PRINTER = "p2pfl.support.spool"
"""Once a real node has run in this process, the first warning starts a thread there."""

_here = threading.local()
"""Holds the `loop` of the world running in this thread; other threads are unrestricted."""


@contextmanager
def isolated(loop: VirtualLoop) -> Iterator[None]:
    """Make threads, sockets, processes and real clocks raise `Escape` within this context."""
    with _watched(loop), ExitStack() as restoring:
        for owner, name, what in _GUARDED:
            original = getattr(owner, name)
            restoring.callback(setattr, owner, name, original)
            setattr(owner, name, _guarded(original, what, is_clock=owner is time))
        yield


@contextmanager
def outside() -> Iterator[None]:
    """Suspend the guards, for progress reports, plots and file output."""
    with _watched(None):
        yield


def warn_of_clocks() -> None:
    """Have the calling thread, which trains for a world, warn when it first reads a real clock."""
    _here.warns = True


@contextmanager
def _watched(loop: VirtualLoop | None) -> Iterator[None]:
    before, _here.loop = getattr(_here, "loop", None), loop
    try:
        yield
    finally:
        _here.loop = before


def _guarded(original: Callable[..., Any], what: str, *, is_clock: bool) -> Callable[..., Any]:
    """Wrap a function so that it raises `Escape` when called from a simulation."""

    def guarded(*args: Any, **named: Any) -> Any:
        is_in_world = getattr(_here, "loop", None) is not None
        if is_in_world or (is_clock and getattr(_here, "warns", False)):
            frame = sys._getframe(1)
            module = str(frame.f_globals.get("__name__", ""))
            is_harmless = is_clock and module.partition(".")[0] in _MAY_READ_CLOCKS
            if not (is_harmless or module == _PRINTER):
                (_escape if is_in_world else _warn)(what, frame)
        return original(*args, **named)

    return guarded


def _warn(what: str, frame: Any) -> None:
    _here.warns = False
    log.warning(
        "%s in %s:%d; that is the real clock, so a seed repeats the run only if training does not "
        "depend on it",
        *(what, frame.f_code.co_filename, frame.f_lineno),
    )


def _escape(what: str, frame: Any) -> NoReturn:
    place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
    error = Escape(f"{what} in {place}; a simulated node may use only its injected ports")
    _here.loop.failure = error
    raise error
