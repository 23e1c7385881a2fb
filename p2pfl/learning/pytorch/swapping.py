"""Gives attributes of layers and tensors other values for a while."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def swapped(changes: Iterable[tuple[object, str, object]]) -> Iterator[None]:
    """Set each (owner, attribute, value) within the block, and put the earlier values back."""
    with ExitStack() as afterwards:
        for owner, name, value in changes:
            afterwards.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        yield
