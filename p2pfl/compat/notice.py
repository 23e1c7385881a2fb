"""The deprecation notice: one warning for each process, and a line of `-v` for every further name.

It is logged rather than raised as a `DeprecationWarning`: Python hides those from the users of a
command, and turns them into errors under `-W error`, where an old program must still run.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

log = logging.getLogger("p2pfl.compat")

reported: set[str] = set()
"""The old names that this process has used."""

_is_silent = ContextVar("is_silent", default=False)


def deprecated(old: str, advice: str) -> None:
    """Report that `old` was used, with advice such as "use --swarm"."""
    if old in reported or _is_silent.get():
        return
    if reported:
        log.info("%s of p2pfl 0.1 is deprecated: %s", old, advice)
    else:
        more = 'the page "Upgrading" of the manual lists all old names'
        log.warning("%s of p2pfl 0.1 is deprecated: %s; %s", old, advice, more)
    reported.add(old)


@contextmanager
def silently() -> Iterator[None]:
    """Report nothing: for files that p2pfl itself wrote, which the user cannot mend."""
    token = _is_silent.set(True)
    try:
        yield
    finally:
        _is_silent.reset(token)
