"""A registry of implementations that the configuration selects by name."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from typing import TypeVar

from p2pfl.errors import ConfigError

T = TypeVar("T")


class Registry(dict[str, T]):
    """A dict by name whose lookup errors suggest the nearest name.

    Args:
        what: one entry, for error texts, as in "aggregation rule".
    """

    def __init__(self, what: str) -> None:
        super().__init__()
        self.what = what

    def add(self, name: str, entry: T) -> None:
        """Register an entry.

        Raises:
            ValueError: the name is taken.
        """
        if name in self:
            raise ValueError(f"there is a {self.what} '{name}' already")
        self[name] = entry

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
