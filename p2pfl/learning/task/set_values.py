"""Keeps what a program sets on a task's modules, as in `dataset.NOISE = 0.5`.

Each load of a task imports those modules anew (`modules.py`), so such assignments are recorded, and
repeated after the import. Those of the task itself are not: they must not reach the next task.
"""

from __future__ import annotations

import sys
import traceback
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

_values: defaultdict[tuple[Path | None, str | None], dict[str, Any]] = defaultdict(dict)
"""By the scenario script that has set them, if one has, and by the module's file."""
_script: ContextVar[Path | None] = ContextVar("script", default=None)


@contextmanager
def set_by(script: Path) -> Iterator[None]:
    """Run a scenario's script, whose values hold for that scenario only."""
    token = _script.set(script)
    forget_scripts()
    try:
        yield
    finally:
        _script.reset(token)


def forget_scripts() -> None:
    """Forget the values of all scenario scripts, except one that is running."""
    for key in [key for key in _values if key[0] not in (None, _script.get())]:
        del _values[key]


def names_set_by(script: Path) -> set[str]:
    """The names that a scenario's script has assigned to."""
    return {name for (setter, _), values in _values.items() if setter == script for name in values}


class RecordingLoader(SourceFileLoader):
    """Imports a module with the values that were set on it before."""

    def exec_module(self, module: ModuleType) -> None:
        """Run the module's file, repeat the assignments, and record further ones."""
        super().exec_module(module)
        if type(module) is ModuleType:
            names = vars(module)
            names["__as_imported__"] = dict(names)
            for (_, file), values in _values.items():
                if file == self.path:
                    names.update(values)
            module.__class__ = _Recording


class _Recording(ModuleType):
    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if _is_set_by_program():
            values = _values[_script.get(), self.__file__]
            values[name] = value
            if value is self.__as_imported__.get(name, self):  # a patch is undone
                del values[name]

    def __delattr__(self, name: str) -> None:
        super().__delattr__(name)
        _values[_script.get(), self.__file__].pop(name, None)

    def __reduce__(self) -> tuple[Any, ...]:
        return import_module, (self.__name__,)  # cloudpickle knows plain modules only


def _is_set_by_program() -> bool:
    """Whether the assignment comes neither from an import nor from a task that we call."""
    stack = traceback.walk_stack(sys._getframe(2))
    callers = [str(frame.f_globals.get("__name__")) for frame, _ in stack]
    ours = "p2pfl.learning.", "p2pfl.node.", "p2pfl.gossip.", "p2pfl.scenario.engine.program"
    is_task = any(name.startswith(ours) for name in callers)
    is_import = "importlib" in callers[0] or __name__ in callers
    return not is_import and (_script.get() is not None or not is_task)
