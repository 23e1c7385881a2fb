"""Watches what simulated programs still share: files, and objects that existed before the run.

Those are the variables that a function reaches by its module and its closure, and the modules that
the calling process has imported. They cannot be copied, since a test may patch or read them. To
read them is harmless. A change is warned of, and a shared model that is trained is refused.
"""

from __future__ import annotations

import inspect
import logging
import os
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from copy import deepcopy
from functools import partial
from itertools import islice
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.learning.task.modules import is_installed
from p2pfl.scenario.spec.scenario import file_of_program
from p2pfl.support.units import list_text

log = logging.getLogger(__name__)

_DEPTH, _ITEMS, _VALUES = 3, 100, 4096
"""How far a variable is looked into: levels, items of each, and values of an array."""
_TURNS, _PERIOD = 16, 17
"""Which of a node's turns are watched: the first ones, then a period that fits no loop's own."""


def file_of(module: object) -> str:
    """A module's file, if it has an absolute one; a lazy module is not woken."""
    file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
    return file if isinstance(file, str) and os.path.isabs(file) else ""  # noqa: PTH117


def users_modules() -> list[ModuleType]:
    """Those that are imported, and not installed."""
    found = list(sys.modules.values())
    return [one for one in found if (file := file_of(one)) and not is_installed(file)]


def own_copy(program: Any, collectors: Container[int]) -> Any:
    """A `partial` with copies of its arguments, but for collectors and what cannot be copied."""
    if not isinstance(program, partial):
        return program
    given = program.args, program.keywords  # together, so that an optimizer keeps its model
    values = *program.args, *program.keywords.values()
    kept = {id(one): one for one in values if id(one) in collectors}
    try:
        args, named = deepcopy(given, kept.copy())
    except Exception:  # the user's classes may raise any
        kept |= {id(one): one for one in values if not _is_copyable(one)}
        args, named = deepcopy(given, kept)
    return partial(program.func, *args, **named)


def _is_collector(value: object) -> bool:
    """Whether it is a container without values, which a test passes to have it filled."""
    if not isinstance(value, list | dict | set):
        return False
    items = value.values() if isinstance(value, dict) else value
    return all(one is None or (isinstance(one, list | dict | set) and not one) for one in items)


def _is_copyable(value: object) -> bool:
    with suppress(Exception):
        deepcopy(value)
        return True
    return False


class SharedFiles:
    """Warns when a node reads what another has written; that all write one file does no harm."""

    def __init__(self) -> None:
        self._writers: dict[str, str] = {}

    def on_file(self, node: str, file: str, is_written: bool) -> None:
        """Note that a node's program has opened a file."""
        path = os.path.abspath(file)  # noqa: PTH100 (resolving links is slow)
        if is_written:
            self._writers[path] = node
        elif self._writers.get(path, node) != node:
            log.warning(
                "it reads %s, which %s has written, but real devices share no files; put the "
                "rank into the name",
                file,
                self._writers[path],
            )


class SharedVariables:
    """Finds the variables that all calls of a program share.

    Attributes:
        namespaces: the globals of the user's functions that it reaches.
        collectors: the ids of the arguments that were empty before the run.
    """

    def __init__(self, program: Any, nodes: int) -> None:
        self.namespaces: list[dict[str, Any]] = []
        self.collectors: set[int] = set()
        self._nodes = nodes
        self._readers: dict[str, Callable[[], Any]] = {}
        self._seen: set[int] = set()
        self._before: dict[str, Any] = {}
        self._lists: dict[int, tuple[str, Sequence[Any]]] = {}  # with an item for each node, by id
        self._first_changer: dict[tuple[int, int], int] = {}  # by a list's id and an item's index
        self._common_items: dict[str, Any] = {}  # that several nodes have changed, by name
        self._turns = Counter[int]()
        if file := file_of_program(program):
            self._add_neighbours(Path(file).absolute())
        elif isinstance(program, partial):
            given = dict(enumerate(program.args)) | program.keywords
            self.collectors = {id(one) for one in given.values() if _is_collector(one)}
            copy = own_copy(program, self.collectors)
            self._add(getattr(program.func, "__name__", "the program"), lambda: program.func)
            for name, value in (dict(enumerate(copy.args)) | copy.keywords).items():
                if value is given[name]:
                    self._add(f"the argument {name}", partial(given.get, name))
        else:
            self._add(getattr(program, "__name__", "the program"), lambda: program)
        self.remember()

    def remember(self) -> None:
        """Take the present values for those that the programs find."""
        self._lists = {}
        for name, read in self._readers.items():
            lists: list[Sequence[Any]] = []
            self._before[name] = self._state(value := read(), lists=lists)
            for one in lists:
                self._lists.setdefault(id(one), (name if one is value else f"{name}...", one))

    @contextmanager
    def watching(
        self, node: int, turn: Callable[[], AbstractContextManager[object]]
    ) -> Iterator[None]:
        """Enter a node's turn, and note which items it changes in lists with one for each node.

        That tells `models[rank]` from `[weights, bias]` on two nodes.
        """
        self._turns[node] += 1
        is_due = self._turns[node] < _TURNS or self._turns[node] % _PERIOD == 0
        before = self._item_states() if is_due and self._nodes > 1 else {}
        with turn():
            yield
        for key, state in (self._item_states() if before else {}).items():
            if state != before.get(key) and self._first_changer.setdefault(key, node) != node:
                name, items = self._lists[key[0]]
                self._common_items[f"{name}[{key[1]}]"] = items[key[1]]

    def _item_states(self) -> dict[tuple[int, int], Any]:
        return {
            (key, index): self._state(item)
            for key, (_, items) in self._lists.items()
            for index, item in enumerate(items[: self._nodes])
        }

    def check(self) -> None:
        """Warn of the variables that have changed since.

        Raises:
            ConfigError: one holds weights.
        """
        values = {name: read() for name, read in self._readers.items()}
        changed = [name for name, one in values.items() if self._state(one) != self._before[name]]
        changed += self._common_items
        values |= self._common_items
        if not changed or self._nodes == 1:
            return
        for name in changed:
            if _has_weights(values[name]):
                raise ConfigError(
                    f"all nodes share the model `{name}` and train it, so they seem to learn from "
                    "each other without any exchange; build it inside the program's function"
                )
        log.warning(
            "all nodes share %s, which the program changes, while real devices would each have "
            "their own; make such variables inside the program's function",
            list_text([f"`{name}`" for name in changed]),
        )

    def _add_neighbours(self, script: Path) -> None:
        for module in users_modules():
            file = Path(file_of(module))
            if file != script and file.is_relative_to(script.parent) and module.__spec__:
                for name in [name for name in vars(module) if name.isidentifier()]:
                    if not name.startswith("__"):
                        self._readers[f"{module.__name__}.{name}"] = partial(vars(module).get, name)

    def _add(self, name: str, read: Callable[[], Any], used: tuple[str, ...] = ()) -> None:
        """Watch a variable and what it leads to; `used` are the names in the code that has it."""
        self._readers.setdefault(name, read)
        value = read()
        if isinstance(value, ModuleType) and _is_users(value):
            for key in vars(value).keys() & used:
                if not isinstance(vars(value)[key], ModuleType) or id(value) not in self._seen:
                    self._seen.add(id(value))
                    self._add(f"{name}.{key}", partial(vars(value).get, key), used)
        elif id(value) not in self._seen:
            self._seen.add(id(value))
            for function in _functions_of(value):
                self._add_function(function)

    def _add_function(self, function: FunctionType) -> None:
        code, names = function.__code__, function.__globals__
        if is_installed(code.co_filename):
            return
        if not any(names is known for known in self.namespaces):
            self.namespaces.append(names)
        used = tuple(_names_in(code))
        for name in used:
            if name in names:
                self._add(name, partial(names.get, name), used)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self._add(name, partial(_contents, cell), used)
        # `inspect.signature` fails for many a builtin, and since Python 3.14 evaluates annotations
        positional = reversed(code.co_varnames[: code.co_argcount])
        defaults = dict(zip(positional, reversed(function.__defaults__ or ()), strict=False))
        defaults |= function.__kwdefaults__ or {}
        for name in defaults:
            self._add(f"the default of {name}", partial(defaults.get, name), used)

    def _state(self, value: Any, depth: int = _DEPTH, lists: list[Any] | None = None) -> Any:
        """What differs once a value has changed; `lists` gets those that are left to `watching`."""
        if isinstance(value, str | bytes | int | float | None):
            return repr(value) if isinstance(value, float) else value  # NaN is unequal to itself
        if isinstance(value, np.ndarray):
            return zlib.crc32(value.flat[:: value.size // _VALUES + 1].tobytes())
        if isinstance(value, np.random.Generator):
            return repr(value.bit_generator.state)
        if torch := sys.modules.get("torch"):
            if isinstance(value, torch.Tensor):
                return id(value), value.is_inference() or value._version
            if isinstance(value, torch.nn.Module):
                return [self._state(one) for one in value.parameters()]
        if (parts := _parts_of(value)) is None or not depth:
            return id(value)
        if isinstance(value, list | tuple) and len({*map(id, value[:_ITEMS])}) == self._nodes:
            if lists is not None:
                lists.append(value)
            return len(value), id(value)  # as in `models[rank]`, each node may have its own
        return len(parts), [self._state(one, depth - 1, lists) for one in islice(parts, _ITEMS)]


def _is_users(value: ModuleType | type) -> bool:
    module = value if isinstance(value, ModuleType) else sys.modules.get(value.__module__)
    if file := file_of(module):
        return not is_installed(file)
    return getattr(module, "__name__", "") == "__main__"  # a notebook


def _is_library_function(function: Any) -> bool:
    """Whether an installed module defines this very function, and not only one that it wraps."""
    module = sys.modules.get(function.__module__)
    file = file_of(module)
    return bool(file) and is_installed(file) and id(function) in map(id, vars(module).values())


def _parts_of(value: Any) -> Any:
    """The values in a container, or in an object or a class of the user's; else None."""
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list | tuple | set):
        return value
    if isinstance(value, MethodType):
        return [value.__self__]
    if type(value).__name__ == "_lru_cache_wrapper":
        return None if _is_library_function(value) else [value.cache_info().currsize]
    kind = value if isinstance(value, type) else type(value)
    if kind is SimpleNamespace or kind.__name__ == "Namespace" or _is_users(kind):
        names: Mapping[str, Any] = getattr(value, "__dict__", {})
        return [one for name, one in names.items() if not name.startswith("__")]
    return None


def _functions_of(value: Any) -> Iterator[FunctionType]:
    if isinstance(value, MethodType | partial):
        yield from _functions_of(value.func if isinstance(value, partial) else value.__func__)
    elif isinstance(value, FunctionType):
        both = dict.fromkeys((value, inspect.unwrap(value)))
        yield from (one for one in both if isinstance(one, FunctionType))
    elif _is_users(kind := value if isinstance(value, type) else type(value)):
        yield from (one for one in vars(kind).values() if isinstance(one, FunctionType))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names_in(inner)


def _contents(cell: Any) -> Any:
    with suppress(ValueError):  # it is not assigned yet
        return cell.cell_contents


def _has_weights(value: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module | torch.nn.Parameter)
