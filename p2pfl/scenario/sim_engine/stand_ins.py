"""The functions of time, signals, exits and files, as a simulated program gets them in its turns.

Installed packages keep the real clock, because they wait for real things, such as a loader's
workers. Outside a program's thread each stand-in is the real function, so a module may keep it.
"""

from __future__ import annotations

import atexit
import builtins
import io
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from typing import Any, NoReturn

from p2pfl.errors import ConfigError
from p2pfl.learning.task.modules import is_installed
from p2pfl.scenario.engine.program import Stopped
from p2pfl.sim import threads
from p2pfl.sim.loop import NS
from p2pfl.sim.world import EPOCH_S

_READING_S = 1e-6
"""Between two readings of a clock, so that timing what takes no virtual time divides by no zero."""

_here = threading.local()
"""Holds the `stand_ins` and the `pid` of a program's thread; a forked worker inherits both."""

Alias = tuple[dict[str, Any], str, Callable[..., Any]]
"""A namespace, a name in it, and the stand-in for what it names."""


class StandIns:
    """Those of one start of a program.

    Args:
        clock: that of its host.
        on_file: is told each path that it opens, and whether for writing.
        aliases: see `aliases_in`.

    Attributes:
        at_exit: runs what the program has registered with `atexit`.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        on_file: Callable[[str, bool], None],
        aliases: Iterable[Alias],
    ) -> None:
        self.at_exit = ExitStack()
        self.on_file = on_file
        self._clock = clock
        self._aliases = [*_OF_MODULES, *aliases]
        self._read_s = -1.0
        self._handlers: dict[int, Any] = {signal.SIGINT: signal.default_int_handler}

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Put them in place for a block of the program's thread."""
        _here.stand_ins, _here.pid = self, os.getpid()
        aliases = [*self._aliases, *_of_torch()]
        before = [names.get(name) for names, name, _ in aliases]
        for names, name, function in aliases:
            names[name] = function
        try:
            yield
        finally:
            for (names, name, function), real in zip(aliases, before, strict=True):
                if names.get(name) is function:
                    names[name] = real

    def terminate(self) -> None:
        """Do what SIGTERM does in a rehearsal: call the program's handler, or raise `Stopped`."""
        handler = self.handler(signal.SIGTERM)
        if callable(handler):
            handler(signal.SIGTERM, None)
        elif handler != signal.SIG_IGN:
            raise Stopped

    def now(self) -> float:
        """Virtual seconds, which grow with every reading."""
        self._read_s = max(self._clock(), self._read_s + _READING_S)
        return self._read_s

    def handler(self, number: int) -> Any:
        """As `signal.getsignal`."""
        return self._handlers.get(number, signal.SIG_DFL)

    def set_handler(self, number: int, handler: Any) -> Any:
        """As `signal.signal`."""
        before, self._handlers[number] = self.handler(number), handler
        return before


def aliases_in(namespaces: Iterable[dict[str, Any]]) -> list[Alias]:
    """Find what modules have imported by name before the run, as in `from time import sleep`."""
    return [
        (names, name, _BY_REAL[id(value)])
        for names in namespaces
        for name, value in list(names.items())
        if id(value) in _BY_REAL
    ]


def _own() -> StandIns | None:
    return _here.stand_ins if getattr(_here, "pid", None) == os.getpid() else None


def _in_users_code(real: Callable[..., Any], virtual: Callable[..., Any]) -> Callable[..., Any]:
    """`virtual` gets the program's `StandIns` before the arguments."""

    @wraps(real)
    def function(*args: Any, **named: Any) -> Any:
        if (own := _own()) and not is_installed(sys._getframe(1).f_code.co_filename):
            return virtual(own, *args, **named)
        return real(*args, **named)

    return function


def _in_any_code(real: Callable[..., Any], virtual: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(real)
    def function(*args: Any, **named: Any) -> Any:
        return virtual(own, *args, **named) if (own := _own()) else real(*args, **named)

    return function


def _watched_open(real: Callable[..., Any]) -> Callable[..., Any]:
    def watched(own: StandIns, file: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        opened = real(file, mode, *args, **named)
        if isinstance(file, str | os.PathLike):
            own.on_file(os.fsdecode(file), "r" not in mode)
        return opened

    return _in_any_code(real, watched)


@cache
def _watched_save(real: Callable[..., Any]) -> Callable[..., Any]:
    def watched(own: StandIns, obj: Any, f: Any, *args: Any, **named: Any) -> None:
        real(obj, f, *args, **named)
        if isinstance(f, str | os.PathLike):
            own.on_file(os.fsdecode(f), True)

    return _in_any_code(real, watched)


@cache
def _skipped(real: Callable[..., Any]) -> Callable[..., Any]:
    return _in_any_code(real, lambda *_: None)


def _of_torch() -> list[Alias]:
    """None before torch is imported."""
    names = getattr(sys.modules.get("torch"), "__dict__", {})
    wrappers = {
        "save": _watched_save,  # it opens its file in C++
        "set_num_interop_threads": _skipped,  # a second call fails, and speed is not simulated
    }
    return [(names, name, wrap(names[name])) for name, wrap in wrappers.items() if name in names]


def _register(own: StandIns, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    return own.at_exit.callback(function, *args, **named)


def _refuse_signal(*_: object) -> NoReturn:
    raise ConfigError(
        "a simulated program has no process of its own that a signal could reach; leave this "
        "call out, or use --engine processes"
    )


_real_kill = os.kill


def _kill(own: StandIns, pid: int, number: int) -> None:
    if pid == os.getpid() and number:
        _refuse_signal()
    _real_kill(pid, number)


_OF_USERS: dict[Any, dict[str, Callable[..., Any]]] = {
    time: {
        "sleep": lambda own, seconds: threads.doze(seconds),
        "time": lambda own: EPOCH_S + own.now(),
        "time_ns": lambda own: round((EPOCH_S + own.now()) * NS),
        **dict.fromkeys(("monotonic", "perf_counter"), StandIns.now),
        **dict.fromkeys(("monotonic_ns", "perf_counter_ns"), lambda own: round(own.now() * NS)),
    },
    signal: dict.fromkeys({"alarm", "setitimer", "raise_signal"} & {*dir(signal)}, _refuse_signal),
    os: {"_exit": lambda own, status: sys.exit(status), "kill": _kill},
    atexit: {"register": _register},
}
_OF_MODULES: list[Alias] = [
    *(
        (vars(module), name, _in_users_code(getattr(module, name), virtual))
        for module, functions in _OF_USERS.items()
        for name, virtual in functions.items()
    ),
    (vars(signal), "signal", _in_any_code(signal.signal, StandIns.set_handler)),
    (vars(signal), "getsignal", _in_any_code(signal.getsignal, StandIns.handler)),
    *((vars(module), "open", _watched_open(module.open)) for module in (builtins, io)),
]
_BY_REAL = {id(names[name]): function for names, name, function in _OF_MODULES}
