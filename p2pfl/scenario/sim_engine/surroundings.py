"""What a process has of its own, for simulated programs that share one.

Only one of them runs at a time. During its turn, the global generators, `sys.argv` and the output
are its own, and the module `time` gives its code virtual time. Installed packages keep the real
clock, because they wait for real things, such as a loader's workers.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TextIO

from p2pfl.learning.seeding import Generators
from p2pfl.learning.task.modules import is_installed
from p2pfl.sim import threads
from p2pfl.sim.loop import NS
from p2pfl.sim.world import EPOCH_S

_here = threading.local()
"""Holds the `clock` and the `pid` of a program's thread; a forked worker inherits both."""


def _in_programs(name: str, virtual: Callable[..., Any]) -> Callable[..., Any]:
    """Stand in for a function of `time`; a module that imports it by name may keep it for good."""
    real = getattr(time, name)

    def function(*args: Any) -> Any:
        is_program = getattr(_here, "pid", None) == os.getpid()
        if is_program and not is_installed(sys._getframe(1).f_code.co_filename):
            return virtual(*args)
        return real(*args)

    return function


_VIRTUAL: dict[str, Callable[..., Any]] = {
    "sleep": threads.doze,
    "time": lambda: EPOCH_S + _here.clock(),
    "time_ns": lambda: round((EPOCH_S + _here.clock()) * NS),
    **dict.fromkeys(("monotonic", "perf_counter"), lambda: _here.clock()),
    **dict.fromkeys(("monotonic_ns", "perf_counter_ns"), lambda: round(_here.clock() * NS)),
}
_OF_TIME = {name: _in_programs(name, virtual) for name, virtual in _VIRTUAL.items()}


class Surroundings:
    """Those of one program.

    Args:
        clock: that of its host.
        script: its `sys.argv[0]`.
        output: takes what it prints; None leaves that to the process.
    """

    def __init__(
        self, generators: Generators, clock: Callable[[], float], script: str, output: TextIO | None
    ) -> None:
        self._generators = generators
        self._clock = clock
        self._of_sys: dict[str, Any] = {
            "argv": [script],
            "stdout": output or sys.stdout,
            "stderr": output or sys.stderr,
        }

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Put them in place for a block of the program's thread."""
        _here.clock, _here.pid = self._clock, os.getpid()
        of_time, of_sys = _swap(time, _OF_TIME), _swap(sys, self._of_sys)
        try:
            with self._generators.loading():
                yield
        finally:
            _swap(time, of_time)
            self._of_sys = _swap(sys, of_sys)


def _swap(module: object, values: dict[str, Any]) -> dict[str, Any]:
    before = {name: getattr(module, name) for name in values}
    vars(module).update(values)
    return before
