"""Gives a program another exit status, from a side thread or a function that runs while it exits.

Python ignores a `SystemExit` there. An immediate `os._exit` would skip the program's other exit
handlers, and lose what its open files have buffered. So the process ends only after all of that.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

from p2pfl.errors import PartialResultError

_PARTIAL = 3


def partial_result(text: str) -> PartialResultError:
    """Return the error to raise; Python's status would be 0 if it ended only a side thread."""
    is_side_thread = threading.current_thread() is not threading.main_thread()
    if is_side_thread and not isinstance(threading.excepthook, _ThreadHook):
        threading.excepthook = _ThreadHook(threading.excepthook)
    return PartialResultError(text)


class _ThreadHook:
    def __init__(self, earlier: Callable[[threading.ExceptHookArgs], object]) -> None:
        self._earlier = earlier

    def __call__(self, failure: threading.ExceptHookArgs) -> None:
        if _is_of_partial_result(failure.exc_value, set()):
            replace_exit_status(_PARTIAL)
        self._earlier(failure)


def _is_of_partial_result(error: BaseException | None, seen: set[int]) -> bool:
    """Follow groups and handlers; an error that was taken out of its group leads back to that."""
    if error is None or id(error) in seen or (isinstance(error, SystemExit) and not error.code):
        return False
    seen.add(id(error))
    parts = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    causes = (_is_of_partial_result(one, seen) for one in (error.__context__, *parts))
    return isinstance(error, PartialResultError) or any(causes)


def replace_exit_status(status: int) -> None:
    """End the process with this status, once it has done all else that its exit involves."""
    import multiprocessing  # few nodes need it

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
