"""Sets the number of torch's threads, and gives a program that runs a scenario its own back."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

_undoing: ContextVar[ExitStack | None] = ContextVar("undoing", default=None)


@contextmanager
def torch_threads_restored() -> Iterator[None]:
    """Undo `set_torch_threads` after a block, at whose start torch may not have been imported."""
    with ExitStack() as undoing:
        undoing.callback(_undoing.reset, _undoing.set(undoing))
        yield


def set_torch_threads(count: int) -> None:
    """Set them; torch must have been imported."""
    torch = sys.modules["torch"]
    if (undoing := _undoing.get()) and (before := torch.get_num_threads()) != count:
        undoing.callback(torch.set_num_threads, before)
    torch.set_num_threads(count)
