"""Finds the `DataLoader`s of this process whose workers are forked, for the memory estimate."""

from __future__ import annotations

import gc
import sys
from typing import Any


def forking_loaders() -> list[Any]:
    """Return those that exist now. A loop never shows its loader, so all objects are searched."""
    if (data := sys.modules.get("torch.utils.data")) is None:
        return []
    # `gc.get_objects` would also hold the tuples that other threads are building, which breaks them
    kinds = _with_subclasses(data.DataLoader)
    loaders = (one for one in gc.get_referrers(*kinds) if type(one) in kinds)
    return [one for one in loaders if getattr(one, "num_workers", 0) and _forks(one)]


def _with_subclasses(kind: type[object]) -> list[type[object]]:
    return [kind, *(one for child in kind.__subclasses__() for one in _with_subclasses(child))]


def _forks(loader: Any) -> bool:
    import multiprocessing

    context = getattr(loader, "multiprocessing_context", None) or multiprocessing
    chosen = context.get_start_method(allow_none=True)  # so that the program can still choose
    return (chosen or multiprocessing.get_all_start_methods()[0]) == "fork"
