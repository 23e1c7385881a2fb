"""An import hook that lasts for one block, so that the embedding program is left as it was."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder

_changing = threading.Lock()


@contextmanager
def import_hook(
    find: Callable[[str, Sequence[str] | None], ModuleSpec | None], *, is_last: bool = False
) -> Iterator[None]:
    """Ask `find(name, package_path)` before `sys.path` is searched, or after all else."""

    class Finder:
        def find_spec(
            self, name: str, path: Sequence[str] | None = None, target: object = None
        ) -> ModuleSpec | None:
            return find(name, path)

    finder = Finder()
    with _changing:  # makes new lists, since another thread may be importing
        at = len(sys.meta_path) if is_last else sys.meta_path.index(PathFinder)
        sys.meta_path = [*sys.meta_path[:at], finder, *sys.meta_path[at:]]
    try:
        yield
    finally:
        with _changing:
            sys.meta_path = [other for other in sys.meta_path if other is not finder]
