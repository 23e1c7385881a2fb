"""What a process has of its own, for simulated programs that share one.

Only one of them runs at a time. For its turn, its values of all `_SETTINGS`, its own modules, its
generators and the functions of `stand_ins.py` are put in place; then the process gets its own back.
What cannot be swapped is watched by `shared.py`.

A process for each program would cost an import of torch at every start, and its node would have to
move along, since a loop and its node share their memory.
"""

from __future__ import annotations

import logging
import multiprocessing.context
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from types import ModuleType
from typing import Any, NamedTuple, TextIO

from p2pfl.learning.seeding import Generators
from p2pfl.learning.task.modules import is_installed
from p2pfl.scenario.sim_engine.shared import file_of
from p2pfl.scenario.sim_engine.stand_ins import StandIns


class Surroundings:
    """Those of one start of a program; they begin as the process has them now.

    Args:
        script: its `sys.argv[0]`.
        output: takes what it prints and logs; None leaves that to the process.
    """

    def __init__(
        self, generators: Generators, stand_ins: StandIns, script: str, output: TextIO | None
    ) -> None:
        self._generators = generators
        self._stand_ins = stand_ins
        self._modules = _OwnModules()
        default, chosen = _start_method()  # it can be chosen only once, so leave that open
        self._values = _read() | {"argv": [script], "start method": (chosen or default, None)}
        if output is not None:
            root = _Logger((), logging.getLogger().level, True)
            self._values |= {"stdout": output, "stderr": output, "loggers": {"root": root}}

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Put them in place for a block of the program's thread."""
        outer = _read()
        _write(self._values, outer)
        try:
            with (
                self._modules.in_use(),
                self._stand_ins.in_use(),
                self._generators.loading(with_devices=False),  # too slow for every turn
            ):
                yield
        finally:
            self._values = _read()
            _write(outer, self._values)


def _read() -> dict[str, Any]:
    return {name: read() for name, (read, _) in _SETTINGS.items()}


def _write(wanted: dict[str, Any], present: dict[str, Any]) -> None:
    for name, (_, write) in _SETTINGS.items():
        if wanted[name] != present[name] or name == "argv":  # equal lists are not one list
            write(wanted[name])


# --- settings -------------------------------------------------------------------------------------


def _of_sys(name: str) -> tuple[Callable[[], Any], Callable[[Any], None]]:
    return lambda: getattr(sys, name), lambda value: setattr(sys, name, value)


def _directory() -> str | None:
    with suppress(OSError):  # it was deleted
        return os.getcwd()  # noqa: PTH109 (a Path is too slow for every turn)
    return None


def _change_directory(path: str | None) -> None:
    with suppress(OSError):
        os.chdir(path or "")


def _environment() -> dict[Any, Any]:
    return dict(os.environ._data)  # type: ignore[attr-defined] # decoding it would take longer


def _set_environment(encoded: dict[Any, Any]) -> None:
    wanted = {os.fsdecode(name): os.fsdecode(value) for name, value in encoded.items()}
    for name in os.environ.keys() - wanted.keys():
        del os.environ[name]
    os.environ.update(wanted.items() - os.environ.items())


def _set_search_path(entries: list[str]) -> None:
    """Keep what an installed package has added on its import, since that happens only once."""
    sys.path[:] = entries + [
        one for one in sys.path if one not in entries and is_installed(str(one))
    ]


class _Logger(NamedTuple):
    handlers: tuple[logging.Handler, ...]
    level: int
    propagate: bool


_UNSET = _Logger((), logging.NOTSET, True)


def _all_loggers() -> list[logging.Logger]:
    known = list(logging.root.manager.loggerDict.values())
    return [one for one in known if isinstance(one, logging.Logger)]


@lru_cache(maxsize=1)
def _users_loggers(count: int) -> list[logging.Logger]:
    """The root, and all but those of installed packages; they are sought when `count` changes."""
    files = {one: file_of(sys.modules.get(one.name.partition(".")[0])) for one in _all_loggers()}
    return [logging.root, *(one for one, file in files.items() if not is_installed(file))]


def _loggers() -> dict[str, _Logger]:
    return {
        one.name: _Logger(tuple(one.handlers), one.level, one.propagate)
        for one in _users_loggers(len(logging.root.manager.loggerDict))
        if one.handlers or one.level or not one.propagate
    }


def _set_loggers(wanted: dict[str, _Logger]) -> None:
    for logger in _users_loggers(len(logging.root.manager.loggerDict)):
        handlers, level, logger.propagate = wanted.get(logger.name, _UNSET)
        logger.handlers = list(handlers)
        if logger.level != level:
            logger.setLevel(level)


def _disabled_loggers() -> set[str]:
    """`logging.config` disables all that exist, and so ours."""
    if not logging.getLogger("p2pfl").disabled:
        return set()
    return {one.name for one in _all_loggers() if one.disabled}


def _disable_loggers(names: set[str]) -> None:
    for logger in _all_loggers():
        logger.disabled = logger.name in names


def _default_dtype() -> Any:
    """None stands for torch's own, also before torch is imported."""
    torch: Any = sys.modules.get("torch")
    dtype = torch.get_default_dtype() if hasattr(torch, "set_default_dtype") else None
    return None if dtype is None or dtype is torch.float32 else dtype


def _set_default_dtype(dtype: Any) -> None:
    sys.modules["torch"].set_default_dtype(dtype or sys.modules["torch"].float32)


_PROCESSES: Any = multiprocessing.context._default_context


def _start_method() -> tuple[object, object]:
    """The contexts of `multiprocessing`: its default, and the chosen one or None."""
    return _PROCESSES._default_context, _PROCESSES._actual_context


def _set_start_method(contexts: tuple[object, object]) -> None:
    _PROCESSES._default_context, _PROCESSES._actual_context = contexts


_SETTINGS: dict[str, tuple[Callable[[], Any], Callable[[Any], None]]] = {
    **{name: _of_sys(name) for name in ("argv", "stdout", "stderr")},
    "directory": (_directory, _change_directory),
    "environment": (_environment, _set_environment),
    "search path": (lambda: list(sys.path), _set_search_path),
    "loggers": (_loggers, _set_loggers),
    "disabled loggers": (_disabled_loggers, _disable_loggers),
    "disabled level": (lambda: logging.root.manager.disable, logging.disable),
    "default dtype": (_default_dtype, _set_default_dtype),
    "start method": (_start_method, _set_start_method),
}
"""How to read and to write each. All are read four times a step, so that must take microseconds."""


# --- modules --------------------------------------------------------------------------------------


class _OwnModules:
    """The user's modules that one program has imported; only its turns have them in `sys.modules`.

    Compiled packages cannot be imported twice, and stay shared like installed ones.
    """

    def __init__(self) -> None:
        self._own: dict[str, ModuleType] = {}
        self._outer: dict[str, ModuleType] = {}
        self._outer_mark: object = None

    @contextmanager
    def in_use(self) -> Iterator[None]:
        if _modules_mark() != self._outer_mark:
            self._outer = dict(sys.modules)
        sys.modules.update(self._own)
        before = _modules_mark()
        try:
            yield
        finally:
            has_imported = _modules_mark() != before
            if has_imported:
                self._own |= self._imported()
            for name in self._own:
                if name in self._outer:
                    sys.modules[name] = self._outer[name]
                else:
                    sys.modules.pop(name, None)
            self._outer_mark = None if has_imported else _modules_mark()

    def _imported(self) -> dict[str, ModuleType]:
        new = {k: v for k, v in sys.modules.copy().items() if self._outer.get(k) is not v}
        files = {name: file for name, module in new.items() if (file := file_of(module))}
        users = {name for name, file in files.items() if not is_installed(file)}
        compiled = {_package(name) for name in users if not files[name].endswith(".py")}
        packages = ({*map(_package, users)} - compiled) & new.keys()
        # a script whose name is taken is a module below p2pfl
        scripts = {name for name in users if _package(name) == "p2pfl"}
        return {k: module for k, module in new.items() if _package(k) in packages or k in scripts}


def _modules_mark() -> object:
    """Changes with every import, which adds its module at the end."""
    last = next(reversed(sys.modules))
    return len(sys.modules), last, sys.modules[last]


def _package(module: str) -> str:
    return module.partition(".")[0]
