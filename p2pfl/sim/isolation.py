"""Keeps a simulation from depending on more than its seed: what reaches out of it fails loudly.

While a world runs, its thread may start no thread or process, make no socket, and read no real
clock but in packages that only measure or log. Whoever does gets an `Escape` where it happens, and
the loop raises it again, so that nobody can swallow it.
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
"""Packages that read a clock for what changes nothing: a log line's time, a lock's patience."""

_here = threading.local()
"""`loop` of the world that this thread runs; other threads may do what they like."""


@contextmanager
def isolated(loop: VirtualLoop) -> Iterator[None]:
    """While it is open, threads, sockets, processes and real clocks raise `Escape`."""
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
    """The world's own instruments may look at a clock in here: progress, pictures, files."""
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
    """The function itself, unless it is called from within a world."""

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


sys.addaudithook(_audit)  # cannot be taken back; it does nothing while no world runs


def _escape(what: str, frame: Any) -> NoReturn:
    place = f"{frame.f_code.co_filename}:{frame.f_lineno}"
    error = Escape(f"{what} in {place}; a simulated node has only what it is given")
    _here.loop.failure = error
    raise error
