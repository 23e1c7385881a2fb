"""Gives a program another exit status, from a function that runs while it exits.

Python ignores a `SystemExit` there. An immediate `os._exit` would skip the program's other exit
handlers, and lose what its open files have buffered. So the process ends only after all of that.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import sys
from collections.abc import Callable
from contextlib import suppress


def replace_exit_status(status: int) -> None:
    """End the process with this status, once it has done all else that its exit involves."""
    is_child = multiprocessing.parent_process() is not None
    if is_child and multiprocessing.get_start_method(allow_none=True) != "spawn":
        atexit.register(_exit_forked, status)
    elif not hasattr(sys, _LastObject.NAME):
        setattr(sys, _LastObject.NAME, _LastObject(status))


class _LastObject:
    """Exits when it is deleted; the interpreter clears `sys` after all other modules."""

    NAME = "_p2pfl_exit_status"

    def __init__(self, status: int) -> None:
        self._status = status
        self._exit: Callable[[int], object] = os._exit
        self._flushes = [one.flush for one in (sys.stdout, sys.stderr) if one is not None]

    def __del__(self) -> None:
        try:
            for flush in self._flushes:
                flush()
        finally:
            self._exit(self._status)


def _exit_forked(status: int) -> None:
    """A forked worker deletes no objects: it runs its exit handlers, and then calls `os._exit`."""
    atexit.unregister(_exit_forked)
    atexit._run_exitfuncs()
    with suppress(AttributeError, OSError, ValueError):
        sys.stdout.flush()
    os._exit(status)
