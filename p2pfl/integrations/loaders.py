"""What the callbacks read from a trainer's data loaders."""

from __future__ import annotations

from typing import Any


def rows_of(loader: Any) -> int:
    """The size of a loader's data set; 0 for a stream, or for several loaders."""
    try:
        return len(loader.dataset)
    except (AttributeError, TypeError):
        return 0
