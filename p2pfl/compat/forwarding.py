"""Gives modules, classes and functions the old names that the tables in `names` list."""

from __future__ import annotations

import functools
import importlib.util
import inspect
import operator
import pkgutil
from collections.abc import Callable, Iterator, Mapping
from inspect import Parameter
from types import ModuleType
from typing import Any, TypeVar

from p2pfl.compat import deprecated, names
from p2pfl.config import old_keys as keys

T = TypeVar("T")


def revive(module: ModuleType) -> None:
    """Fill a module of 0.1 that is gone."""
    paths = names.MODULES[module.__name__]
    vars(module).update({name: _target(name, path) for name, path in paths.items()})
    home = next(iter(paths.values())).partition(":")[0]
    successor = names.SUCCESSORS.get(module.__name__, home)
    deprecated(f"the module {module.__name__}", f"use p2pfl.{successor}")


def amend(module: ModuleType) -> None:
    """Add old names, members and keywords to a module that has just been executed."""
    if module.__name__ in names.NAMES:
        vars(module)["__getattr__"] = functools.partial(_old_name, module.__name__)
    if module.__name__ in names.NOW_PACKAGES:
        vars(module)["__getattr__"] = functools.partial(_name_of_former_module, module.__name__)
    for owner, name, keywords in _entries(module, names.KEYWORDS):
        setattr(owner, name, _with_keywords(getattr(owner, name), keywords))
    for _, name, (marks, converter) in _entries(module, names.CONSTRUCTORS):
        kind = getattr(module, name)
        kind.__init__ = _with_converter(kind.__init__, marks.split(), converter)
    for _, name, members in _entries(module, names.MEMBERS):
        _add_members(getattr(module, name), members)
    if module.__name__ == "p2pfl.config":
        _add_keys(module)


def _entries(module: ModuleType, table: Mapping[str, T]) -> Iterator[tuple[Any, str, T]]:
    """Yield owner, name and entry of the table's paths that lie in the module.

    A path that leads nowhere costs its old name, which the tests report, and not the import.
    """
    for path, entry in table.items():
        home, _, dotted = path.partition(":")
        if f"p2pfl.{home}" == module.__name__:
            *owners, name = dotted.split(".")
            owner = getattr(module, owners[0], None) if owners else module
            if hasattr(owner, name):
                yield owner, name, entry


def _resolve(path: str) -> Any:
    return pkgutil.resolve_name(f"p2pfl.{path}")


def _target(old: str, path: str) -> Any:
    found = _resolve(path)
    keywords = names.KEYWORDS_OF_OLD_NAMES.get(old)
    return _with_keywords(found, keywords) if keywords else found


def _advice(new: str) -> str:
    if new.startswith("compat."):
        return "it has no successor"
    return f"use p2pfl.{new.replace(':', '.')}" if ":" in new else f"use {new}"


def _old_name(module: str, name: str) -> Any:
    if name not in names.NAMES[module]:
        raise AttributeError(f"module '{module}' has no attribute '{name}'")
    path = names.NAMES[module][name]
    if module not in names.NAMES_OF_0_2:
        deprecated(f"{module}.{name}", _advice(path))
    return _target(name, path)


def _name_of_former_module(package: str, name: str) -> Any:
    # `from package import submodule` asks here first, and must get to the import
    if name.startswith("__") or importlib.util.find_spec(f"{package}.{name}"):
        raise AttributeError(f"module '{package}' has no attribute '{name}'")
    return getattr(importlib.import_module(f"{package}.{package.rpartition('.')[2]}"), name)


# --- members -------------------------------------------------------------------------------------


class _OldMember:
    """Reads a member under its old name; a subclass or an instance may still define that name."""

    def __init__(self, old: str, new: str, read: Callable[[Any], Any]) -> None:
        self._old = old
        self._new = new
        self._read = read

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:
            # methods and members of an enumeration are read from the class too
            found = getattr(owner, self._new, None)
            return self._read(owner) if inspect.isroutine(found) or type(found) is owner else self
        deprecated(f"{owner.__name__}.{self._old}", _advice(self._new))
        return self._read(instance)


def _add_members(kind: type, members: Mapping[str, str]) -> None:
    for old, new in members.items():
        if old not in vars(kind):
            setattr(kind, old, _OldMember(old, new, functools.partial(_read_member, old, new)))


def _read_member(old: str, new: str, instance: object) -> Any:
    if ":" in new:
        return _resolve(new)(instance)
    found = operator.attrgetter(new)(instance)
    keywords = names.KEYWORDS_OF_OLD_NAMES.get(old)
    return _with_keywords(found, keywords) if keywords else found


def _add_keys(config: ModuleType) -> None:
    """Let each configuration class give its values under their old keys."""
    for name, table in keys.TABLES.items():
        kind = getattr(config, name)
        for old, new in keys.KEYS[table].items():
            if new is not None and new in kind.model_fields:
                setattr(kind, old, _OldMember(old, new, functools.partial(_read_key, new)))


def _read_key(key: str, config: object) -> Any:
    return keys.old_value(key, getattr(config, key))


# --- arguments -----------------------------------------------------------------------------------


class _Text(str):
    """A default in a signature that is shown without quotes."""

    __slots__ = ()
    __repr__ = str.__str__


def _with_keywords(function: Callable[..., T], keywords: Mapping[str, str]) -> Callable[..., T]:
    """Wrap a function, so that it also takes the old keywords."""
    old_keywords = frozenset(keywords)

    @functools.wraps(function)
    def call(*args: Any, **given: Any) -> T:
        if given and not old_keywords.isdisjoint(given):
            _rename(function.__qualname__, keywords, given)
        return function(*args, **given)

    vars(call)["__signature__"] = _signature(function, keywords)
    return call


def _rename(function: str, keywords: Mapping[str, str], given: dict[str, Any]) -> None:
    for old, new in keywords.items():
        if old in given:
            if new in given:
                raise TypeError(f"{function}() got both '{new}' and its old name '{old}'")
            deprecated(f"{function}({old}=)", f"use {new}=")
            given[new] = given.pop(old)


def _signature(function: Callable[..., Any], keywords: Mapping[str, str]) -> inspect.Signature:
    """The function's signature with its old keywords, each of which may replace a required one."""
    signature = inspect.signature(function)
    parameters: list[Parameter] = []
    follows_default = False
    for one in signature.parameters.values():
        is_positional = one.kind is one.POSITIONAL_OR_KEYWORD
        is_optional = one.name in keywords.values() or (is_positional and follows_default)
        follows_default |= is_optional
        needs_default = is_optional and one.default is one.empty
        parameters.append(one.replace(default=_Text("<required>")) if needs_default else one)
    unused = _Text("<deprecated>")
    added = [old for old in keywords if old not in signature.parameters]
    parameters += [Parameter(old, Parameter.KEYWORD_ONLY, default=unused) for old in added]
    return signature.replace(parameters=sorted(parameters, key=lambda one: one.kind))


def _with_converter(
    init: Callable[..., None], marks: list[str], converter: str
) -> Callable[..., None]:
    """Wrap a constructor, so that a call with one of these keywords has its arguments converted."""

    @functools.wraps(init)
    def call(self: object, *args: Any, **given: Any) -> None:
        if mark := next((mark for mark in marks if mark in given), None):
            deprecated(f"{type(self).__name__}({mark}=)", "its arguments have changed")
            args, given = _resolve(converter)(*args, **given)
        init(self, *args, **given)

    vars(call)["__signature__"] = _signature(init, dict.fromkeys(marks, ""))
    return call
