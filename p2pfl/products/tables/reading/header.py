"""Matches the column names in options and specs with those of a source's header."""

from __future__ import annotations

import difflib
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from p2pfl.errors import ConfigError
from p2pfl.products.tables.cells.missing import Missing
from p2pfl.products.tables.columns.table import Kind
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.reading.description import listed
from p2pfl.support.readers.grid import name_key, quoted
from p2pfl.support.readers.numbers import parse_number

_PANDAS_INDEX = re.compile(r"Unnamed: \d+")


class Header:
    """The names of a source's columns.

    Args:
        names: in their order.
        is_strict: an option that names an absent column is an error, and not passed over.

    Attributes:
        keys: the `name_key` of each; empty for a column without a name.
    """

    def __init__(self, names: Sequence[str], *, is_strict: bool) -> None:
        self._names = names
        self._is_strict = is_strict
        self.keys = ["" if _PANDAS_INDEX.fullmatch(name) else name_key(name) for name in names]
        self._counts = Counter(filter(None, self.keys))

    def index(self, name: str, purpose: str) -> int:
        """Return the place of a column.

        Args:
            name: in any spelling.
            purpose: ends the sentence "it has no column 'x' ...".

        Raises:
            ConfigError: there is none, or there are two.
        """
        key = name_key(name)
        if key not in self._counts:
            raise ConfigError(f"it has no column {quoted(name)} {purpose}; {self._hint(key)}")
        first = self.keys.index(key)
        if self._counts[key] > 1:
            raise ConfigError(
                f"columns {first + 1} and {self.keys.index(key, first + 1) + 1} are both called "
                f"{quoted(self._names[first])}; rename one"
            )
        return first

    def require(self, names: Iterable[str], purpose: str) -> None:
        """Raise one `ConfigError` if several of these columns are absent; `index` tells of one."""
        absent = [name for name in names if not self._has(name)]
        if len(absent) > 1:
            names_text = listed([quoted(name) for name in absent])
            raise ConfigError(f"it has no columns {names_text} {purpose}; {self._hint('')}")

    def ignored(self, given: Iterable[str]) -> set[str]:
        """Return the keys that `--ignore` names, one by one or with commas between them.

        Raises:
            ConfigError: a column is not there.
        """
        names = [
            part for text in given for part in ([text] if self._has(text) else text.split(","))
        ]
        return {self._key(name, "for --ignore") for name in names if name.strip()}

    def kinds(self, given: Iterable[str]) -> dict[str, Kind]:
        """Return what `--kind` says, by key.

        Raises:
            ConfigError: a column is not there, or a kind is unknown.
        """
        found = {}
        for text in given:
            name, _, kind = text.rpartition("=")
            if not name or kind.strip().lower() not in KINDS:
                *others, last = (f"COLUMN={known}" for known in KINDS)
                raise ConfigError(
                    f"--kind is {quoted(text)}, expected {', '.join(others)} or {last}"
                )
            found[self._key(name, "for --kind")] = kind.strip().lower()
        return found

    def missing(self, given: Iterable[str], kept: Iterable[str] = ()) -> dict[str, Missing]:
        """Return each column's spellings of "no value", by key.

        Args:
            given, kept: what `--missing` and `--not-missing` say.

        Raises:
            ConfigError: a column is not there.
        """
        more = self._by_column(given, "--missing")
        fewer = self._by_column(kept, "--not-missing")
        usual = Missing(more[None], fewer[None])
        return {
            key: Missing(more[None] + more[key], fewer[None] + fewer[key])
            if key in more or key in fewer
            else usual
            for key in self.keys
        }

    def _by_column(self, given: Iterable[str], option: str) -> dict[str | None, list[str]]:
        """The texts of an option by the key of their column; under None those for all."""
        found: dict[str | None, list[str]] = defaultdict(list)
        for text in given:
            name, equals, value = text.partition("=")
            if equals and (self._has(name) or any(map(str.isalnum, name))):
                found[self._key(name, f"for {option}")] += self._values(value, option)
            else:
                found[None] += self._values(text, option)
        return found

    @staticmethod
    def _values(text: str, option: str) -> list[str]:
        if "," not in text or parse_number(text) is not None:
            return [text]
        if "=" in text:
            raise ConfigError(f"{option} names several columns at once; give it once for each")
        return [text, *text.split(",")]

    def _has(self, name: str) -> bool:
        return name_key(name) in self._counts

    def _key(self, name: str, purpose: str) -> str:
        if self._is_strict and not self._has(name) and name not in self._names:
            self.index(name, purpose)
        return name_key(name)

    def _hint(self, key: str) -> str:
        if near := difflib.get_close_matches(key, list(self._counts), n=1, cutoff=0.7):
            return f"did you mean {quoted(self._names[self.keys.index(near[0])])}?"
        names = [name for name in self._names if name]
        if 2 * sum(parse_number(name) is not None for name in names) > len(names):
            return (
                "its first row holds numbers, so add a row with the names of the columns above it"
            )
        return f"it has {listed([quoted(name) for name in names])}"
