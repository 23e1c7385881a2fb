"""Finds a task by its name, or loads it from the user's Python file or object.

A file runs only if the caller allows it, because its path may come from a file that somebody else
wrote.
"""

from __future__ import annotations

import ast
import difflib
import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import fields
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from p2pfl.errors import CodeError, TaskError
from p2pfl.learning.seeding import Generators
from p2pfl.learning.task.built_in_tasks import BUILT_IN
from p2pfl.learning.task.factory import is_module
from p2pfl.learning.task_type import REQUIRED, Task, source_digest
from p2pfl.learning.user_code import user_errors

log = logging.getLogger(__name__)

_OWN_GENERATORS = {"Random", "RandomState", "SeedSequence", "PCG64", "MT19937", "Philox", "SFC64"}
_NOT_IN_FILES = {
    "scaling_in_use",
    "name",
    "path",
    "digest",
    "generators",
    "device",
    "precision",
    "is_private",
    "may_be_empty",
    "is_embedded",
    "is_precision_given",
}
_NAMES = {field.name for field in fields(Task)} - _NOT_IN_FILES
_IN_MEMORY = " (in memory)"


class InMemory(str):
    """The name that stands for a task object in a scenario; it carries that object as `source`."""

    source: object

    @classmethod
    def of(cls, source: object) -> InMemory:
        """Name an object or a module that has the names of a task file."""
        name = cls(name_in_memory(source))
        name.source = source
        return name

    def __deepcopy__(self, memo: object) -> InMemory:
        return self  # a copy of the object would miss the data that arrive later


def is_task_object(value: object) -> bool:
    """Whether a value is meant as a task, even if it lacks some of the required names."""
    found = [name in dir(value) for name in REQUIRED]
    return all(found) if callable(value) else any(found)  # a program may have a `model` too


def find_task(text: str, *, allow_code: bool = False, seed: int = 0) -> Task:
    """The built-in task of that name, or the task in the Python file at that path.

    Args:
        text: a name or a path.
        allow_code: whether a file may run, with all rights of this process.
        seed: of the global generators while a file and its data are loaded; equal on all nodes.

    Raises:
        CodeError: it is a file, and `allow_code` is False; nothing of it ran.
        TaskError: there is neither, or the file cannot be used; the text says what to do.
    """
    if isinstance(text, InMemory):
        return task_in_memory(text.source, seed)
    if text in BUILT_IN:
        return BUILT_IN[text]
    path = task_file(text)
    if path is not None:
        check_code(text, allow_code=allow_code)
        return _load(path, seed)
    if is_in_memory(text):
        raise TaskError(f"the task was {text}; give --task FILE with the same model and data")
    path = Path(text)
    if path.suffix == ".py":
        raise TaskError(f"{text}: no such file; 'p2pfl init {text}' writes a template")
    near = difflib.get_close_matches(text, BUILT_IN, n=1)
    hint = f"did you mean '{near[0]}'?" if near else f"built in are {', '.join(BUILT_IN)}"
    raise TaskError(f"no task '{text}': {hint}; or give the path of a Python file")


def task_file(text: str) -> Path | None:
    """The file that `find_task` would run, absolute; None for a built-in task and for no file."""
    path = Path(text).absolute()
    with suppress(RuntimeError):  # a user who has no home directory
        path = Path(text).expanduser().absolute()
    return path if text not in BUILT_IN and os.path.isfile(path) else None


def check_code(text: str, *, allow_code: bool) -> None:
    """Refuse a task that is a file, unless that is allowed.

    Raises:
        CodeError: it is a file, and `allow_code` is False.
    """
    path = task_file(text)
    if path is not None and not allow_code:
        raise CodeError(
            f"{path} is a program that a file names as its task; it was not run, because it could "
            "do anything that you can: look at it first"
        )


def _load(path: Path, seed: int) -> Task:
    """Import the user's file and build a `Task` from the names that it defines."""
    from p2pfl.learning.task.modules import own_search_path, run_file

    generators = Generators(seed)
    with own_search_path(path), generators.loading(), user_errors("running the file", path):
        source = path.read_bytes()
        digest = source_digest(source)
        found = vars(run_file(path))
        _warn_of_unseeded(path, source)
    return _from_names(found, path.name, path, digest, generators)


def name_in_memory(source: object) -> str:
    """What stands for a task object or module in a node's configuration."""
    return _name_of(source) + _IN_MEMORY


def is_in_memory(name: str) -> bool:
    """Whether this is what `name_in_memory` has given."""
    return name.endswith(_IN_MEMORY)


def task_in_memory(source: object, seed: int = 0) -> Task:
    """The task of an object or a module whose attributes have the names of a task file.

    The model and the data may be given themselves, in place of functions. Such a model is copied,
    since the node's thread must not write into one that the program or another node uses.

    Raises:
        TaskError: a name is missing, or its value cannot be used.
    """
    if isinstance(source, Mapping):
        raise TaskError("task is a dict, expected attributes; give types.SimpleNamespace(**task)")
    found = dict(getattr(source, "__dict__", {}))
    with user_errors(_name_of(source)):  # a property may raise
        found |= {name: getattr(source, name) for name in _NAMES & set(dir(source))}
    codes = [getattr(found.get(name), "__code__", None) for name in REQUIRED]
    file = next((code.co_filename for code in codes if code), _name_of(source))  # for errors' lines
    if (model := found.get("model")) is not None and (is_module(model) or not callable(model)):
        found["model"] = lambda: deepcopy(model)
    for name in found.keys() & {"train_data", "test_data"}:
        if not callable(found[name]):
            found[name] = _attribute_reader(source, name, found[name])
    return _from_names(found, _name_of(source), Path(file), "", Generators(seed))


def _attribute_reader(source: object, name: str, first: Any) -> Callable[[], Any]:
    """Give the value that was read already, and at each reload what the attribute holds then."""
    unread = [first]
    return lambda: unread.pop() if unread else getattr(source, name)


def _name_of(source: object) -> str:
    """A module has the name of its file, and so the same privacy budget."""
    if file := getattr(source, "__file__", None):
        return Path(file).name
    return getattr(source, "__name__", type(source).__name__)


def _from_names(
    found: Mapping[str, Any], title: str, path: Path, digest: str, generators: Generators
) -> Task:
    for required in REQUIRED:
        if required not in found:
            unknown = [name for name in found if name not in _NAMES]
            near = difflib.get_close_matches(required, unknown, n=1)
            hint = f", did you mean '{near[0]}'?" if near else f"; define {required}()"
            raise TaskError(f"{title}: has no function '{required}'{hint}")
    given = {key: found[key] for key in _NAMES if key in found}
    for name in ("step", "classes", "preprocessing", "metrics"):
        if isinstance(given.get(name), int | ModuleType):  # a counter or an import of that name
            del given[name]
    if not isinstance(given.get("monitor"), str | tuple | list):  # such as an object that logs
        given.pop("monitor", None)
    epochs = given.get("epochs")
    if not (epochs is None or (isinstance(epochs, int) and epochs >= 1)):
        del given["epochs"]  # such as a counter, or the epochs of an EEG recording
        log.warning("%s: epochs is no int >= 1, so it does not end the run", title)
    given.setdefault("classes", lambda: _encoded_classes(found))
    return Task(name=title, path=path, digest=digest, generators=generators, **given)


@cache
def _warn_of_unseeded(path: Path, source: bytes) -> None:
    """Name the generators that no seed of ours reaches, once for a file."""
    for call in ast.walk(ast.parse(source)):
        is_bare = isinstance(call, ast.Call) and not (call.args or call.keywords)
        if is_bare and ast.unparse(call).removesuffix("()").rpartition(".")[2] in _OWN_GENERATORS:
            log.warning(
                "%s: %s has no seed, so it draws other numbers on each node. If it splits the "
                "data, nodes train on each other's test rows; give it a seed",
                path.name,
                ast.unparse(call),
            )


def _encoded_classes(names: Mapping[str, Any]) -> Any:
    """The classes of a file's only `LabelEncoder`, which numbers them differently per device."""
    encoders = [value for value in names.values() if type(value).__name__ == "LabelEncoder"]
    return getattr(encoders[0], "classes_", None) if len(encoders) == 1 else None
