"""A registry of implementations that the configuration selects by name.

Every function that a user has registered is called through `guarded`.
"""

from __future__ import annotations

import difflib
import inspect
import traceback
from collections.abc import Callable, Iterable
from functools import wraps
from numbers import Real
from os.path import realpath, sep
from typing import Any

from p2pfl.errors import ConfigError, RuleError, is_out_of_memory

_PACKAGE = __file__.rpartition("support")[0]


class Registry[T](dict[str, T]):
    """A dict by name whose lookup errors suggest the nearest name.

    Args:
        what: one entry, for error texts, as in "aggregation rule".
        function: names the entry's attribute that holds its function, unless it is one itself.
    """

    def __init__(self, what: str, function: str = "") -> None:
        super().__init__()
        self.what = what
        self._function = function

    def add(self, name: str, entry: T) -> None:
        """Register an entry; a file or a notebook's cell that is run again replaces its own.

        Raises:
            ValueError: the name is taken.
        """
        if name in self:
            functions = [self._function_of(one) for one in (self[name], entry)]
            old, new = map(_definition, functions)
            if old is None or (old != new and not all(map(_is_of_cell, functions))):
                raise ValueError(f"there is a {self.what} '{name}' already")
        self[name] = entry

    def register(self, name: str) -> Callable[[T], T]:
        """Return a decorator that adds its function under this name."""

        def decorate(function: T) -> T:
            self.add(name, function)
            return function

        return decorate

    def file_of(self, name: str) -> str | None:
        """The file that defines an entry's function, if there is such an entry."""
        found = _definition(self._function_of(self.get(name)))
        return found[0] if found else None

    def _function_of(self, entry: object) -> Any:
        return getattr(entry, self._function, None) if self._function else entry

    def find(self, name: str, *, where: str = "", written: Iterable[str] = ()) -> T:
        """Look up an entry.

        Args:
            name: as it was given.
            where: prefix of the error message; the kind of entry and the name by default.
            written: the choices to list in the error message; the sorted names by default.

        Raises:
            ConfigError: the name is unknown.
        """
        if name in self:
            return self[name]
        near = difflib.get_close_matches(name, self, n=1)
        hint = f"did you mean '{near[0]}'? " if near else ""
        known = ", ".join(written or sorted(self))
        where = where or f"{self.what} '{name}'"
        raise ConfigError(f"{where}: no such {self.what.split()[-1]}; {hint}known: {known}")


def is_built_in(function: Callable[..., object]) -> bool:
    """Whether a function is part of p2pfl, so that its failure would be our bug."""
    code = getattr(inspect.unwrap(function), "__code__", None)  # task modules have names of ours
    return code is not None and code.co_filename.startswith(_PACKAGE)


def guarded[**P, T](
    what: str,
    function: Callable[P, T],
    check: Callable[[Any], T] | None = None,
    *,
    is_fatal: bool = True,
) -> Callable[P, T]:
    """Wrap a user's function so that it fails with a `RuleError`; return a built-in one as it is.

    Args:
        what: names it in that error, as in "mixing rule 'mine'".
        check: returns the result as it is used, or raises an error that says what was expected.
        is_fatal: see `RuleError`.
    """
    if is_built_in(function):
        return function

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            result = function(*args, **kwargs)
            return result if check is None else check(result)
        except Exception as error:
            if is_out_of_memory(error):
                raise
            text = f"your {what} {_what_happened(error, function)}"
            raise RuleError(text, is_fatal=is_fatal) from error

    return call


class ResultError(ValueError):
    """Raised by a `check` of `guarded`; the text continues a sentence about the function."""


def checked_share(result: object) -> float:
    """The `check` of a function that returns a weight."""
    if not (isinstance(result, Real) and 0 <= float(result) <= 1):
        raise ResultError(f"returned {result!r:.80}, expected a number from 0 to 1")
    return float(result)


def _what_happened(error: Exception, function: Callable[..., object]) -> str:
    if isinstance(error, ResultError):
        return str(error)
    file, _ = _definition(function) or ("", "")
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if realpath(frame.filename) == file]
    place = f" in {file.rpartition(sep)[2]}, line {lines[-1]}" if lines else ""
    return f"raised {type(error).__name__}{place}: {error}".removesuffix(": ")


def _definition(function: Callable[..., object] | None) -> tuple[str, str] | None:
    """The file and the name under which a function was defined."""
    code = getattr(function and inspect.unwrap(function), "__code__", None)
    return None if code is None else (realpath(code.co_filename), code.co_qualname)


def _is_of_cell(function: Callable[..., object] | None) -> bool:
    """Whether a function was defined in a cell, which gets another file name at each run."""
    inner: Any = function and inspect.unwrap(function)
    if not hasattr(inner, "__code__"):
        return False
    return inner.__code__.co_filename.startswith("<") or "__file__" not in inner.__globals__
