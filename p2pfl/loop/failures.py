"""Tells whether a program has failed when it closes its swarm, or has come to its end."""

from __future__ import annotations

import sys

from p2pfl.loop.protocol import CloseCause


def standing_errors() -> tuple[object, ...]:
    """Return the exceptions of this moment. If the program trains on, they are no failure.

    It may train in an `except` branch, or in a notebook where an earlier cell has failed.
    """
    return sys.exception(), _uncaught_error()


def new_error(harmless: tuple[object, ...], *, is_at_exit: bool = False) -> BaseException | None:
    """Return the exception that has been raised since `standing_errors`, and still stands."""
    error = sys.exception() or (_uncaught_error() if is_at_exit else None)
    return None if any(error is known for known in harmless) else error


def _uncaught_error() -> BaseException | None:
    """Return the exception that has ended the program, or the latest one of a notebook."""
    return getattr(sys, "last_value", None)


def cause_of(error: BaseException | None) -> CloseCause:
    """Return why a swarm closes that is left with this exception, or without any."""
    if error is None:
        return "call"
    return "exit" if isinstance(error, SystemExit) and not error.code else "error"
