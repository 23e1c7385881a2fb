"""Takes an error out of the exception groups in which task groups have wrapped it."""

from __future__ import annotations


def first_exception(error: BaseException) -> BaseException:
    """Return the first error within nested groups; any other error as it is."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
