"""Warns of `DataLoader`s that start Python anew for every pass, as on Windows and macOS.

In a run by epochs the other members train on meanwhile.
"""

from __future__ import annotations

import logging
from typing import Any

from p2pfl.learning.data.forking import loaders_with_workers, start_method

log = logging.getLogger(__name__)


def warn_of_spawned_workers(loader: Any, *, is_task: bool = False) -> None:
    """Warn if this is such a loader; a task has no `at_least` to wait for persistent workers."""
    if _spawns_anew(getattr(loader, "iterable", loader)):
        log.warning(
            "a DataLoader spawns its workers anew for every pass, which takes seconds each time, "
            "so this member may miss much of a run with short passes; give the loader "
            "num_workers=0, or persistent_workers=True%s",
            "" if is_task else " and the run at_least=0.5",
        )


def warn_of_any_spawned_workers() -> None:
    """Warn if the program has such a loader; the slow search runs only where spawn is the rule."""
    if start_method() == "spawn":
        warn_of_spawned_workers(next(filter(_spawns_anew, loaders_with_workers()), None))


def _spawns_anew(loader: Any) -> bool:
    if not getattr(loader, "num_workers", 0) or getattr(loader, "persistent_workers", True):
        return False
    return start_method(loader) == "spawn"
