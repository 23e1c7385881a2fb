"""Guards that keep a simulation deterministic by rejecting access to the real world.

While a world runs, its thread may not start threads or processes, create sockets, or read a real
clock (except in a few allowed packages). A violation raises `Escape` at the call site and again
from the event loop, so it cannot be swallowed.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

from p2pfl.sim.loop import Escape, VirtualLoop

_CLOCKS = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns")
_EVENTS = {"socket.__new__": "a socket is made", "subprocess.Popen": "a process is started"}
"""Audit events of the interpreter; those of threads come with Python 3.12 only."""
_MAY_READ_CLOCKS = frozenset(
    {"logging", "torch", "numpy", "rich", "threading", "concurrent", "queue", "gc", "ray"}
)
"""Packages whose clock reads do not affect results, such as log timestamps and lock timeouts."""

_here = threading.local()
"""Holds the `loop` of the world running in this thread; other threads are unrestricted."""


@contextmanager
def isolated(loop: VirtualLoop) -> Iterator[None]:
    """Make threads, sockets, processes and real clocks raise `Escape` within this context."""
    replaced: list[tuple[Any, str, Callable[..., Any]]] = [
        (threading.Thread, "start", threading.Thread.start),
        *((time, name, getattr(time, name)) for name in _CLOCKS),
    ]
    with _watched(loop):
        for owner, name, original in replaced:
            setattr(owner, name, _guarded(name, original))
        try:
            yield
        finally:
            for owner, name, original in replaced:
                setattr(owner, name, original)


@contextmanager
def outside() -> Iterator[None]:
    """Suspend the guards, for progress reports, plots and file output."""
    with _watched(None):
        yield


@contextmanager
def _watched(loop: VirtualLoop | None) -> Iterator[None]:
    before, _here.loop = getattr(_here, "loop", None), loop
    try:
        yield
    finally:
        _here.loop = before


def _guarded(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that it raises `Escape` when called from a simulation."""

    def guarded(*args: Any) -> Any:
        if getattr(_here, "loop", None) is not None:
            frame = sys._getframe(1)
            package = str(frame.f_globals.get("__name__", "")).partition(".")[0]
            if name == "start":
                _escape("a thread is started", frame)
            if package not in _MAY_READ_CLOCKS:
                _escape(f"time.{name}() is read", frame)
        return original(*args)

    return guarded


def _audit(event: str, _: tuple[Any, ...]) -> None:
    if event in _EVENTS and getattr(_here, "loop", None) is not None:
        _escape(_EVENTS[event], sys._getframe(1))


sys.addaudithook(_audit)  # cannot be removed, but is inactive outside a simulation


def _escape(what: str, frame: Any) -> NoReturn:
    place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
    error = Escape(f"{what} in {place}; a simulated node may use only its injected ports")
    _here.loop.failure = error
    raise error
