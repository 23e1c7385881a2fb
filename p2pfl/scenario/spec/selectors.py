"""Node names, and the selectors (`who`) that choose nodes by share, number or name."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Annotated, Any

from pydantic import (
    BeforeValidator,
)

from p2pfl.errors import ConfigError
from p2pfl.support.readers.grid import name_key
from p2pfl.support.text import nfc
from p2pfl.support.units import list_text

_NAMES = re.compile(r"n([0-9]{1,9})(?:-n?([0-9]{1,9}))?")


def _check_selector(who: Any) -> Any:
    """Validate a selector ahead of pydantic, which would report one error per type of the union."""
    match who:
        case bool():
            pass
        case float() if not 0 < who <= 1:
            raise ValueError(f"a share is > 0 and <= 1, not {who:g} (a number of nodes has no '.')")
        case int() if who < 1:
            raise ValueError(f"a number of nodes is >= 1, not {who}")
        case float() | int():
            return who
        case str():
            return _check_selector((who,))
        case list() | tuple() if who and all(isinstance(text, str) for text in who):
            return tuple(who)
    raise ValueError("expected a share (0.3), a number (3), or names and ranges (['n1', 'n5-n8'])")


Who = Annotated[int | float | tuple[str, ...], BeforeValidator(_check_selector)]


def _check_names(who: Any) -> Any:
    if isinstance(who, int | float):
        raise ValueError("expected names and ranges (['n1', 'n5-n8'])")
    return () if who in ([], ()) else _check_selector(who)


Names = Annotated[tuple[str, ...], BeforeValidator(_check_names)]


def is_reserved(text: str) -> bool:
    """Whether a text selects nodes in any scenario: "all", a name (n3) or a range (n3-n7)."""
    return text == "all" or _NAMES.fullmatch(text) is not None


def spelling_key(name: str) -> str:
    """The form in which names are compared: "New York" is "new_york", and "07.0" is "7"."""
    number = re.fullmatch(r"\s*0*([0-9]+)(?:\.0*)?\s*", name)
    # a vertex loses its commas, since they separate links
    return number[1] if number else name_key(name.replace(",", " "))


class NameIndex(dict[str, int]):
    """The index of a node by each name that the topology gives it; every name is looked up here.

    Attributes:
        counted: the same for vertices that merely count, from 0, 1 or n0.
    """

    def __init__(
        self, given: Mapping[str, int] | None = None, counted: Mapping[str, int] | None = None
    ) -> None:
        super().__init__(given or {})
        self.counted = counted or {}

    @classmethod
    def of(cls, labels: Mapping[str, int] | None) -> NameIndex:
        """Return an index as it is, and make one of a plain mapping."""
        return labels if isinstance(labels, NameIndex) else cls(labels)

    def find(self, name: str) -> int | None:
        """The node that a name or a vertex's number means; None for n3, which needs no topology."""
        if is_reserved(name):
            return None
        found = self.find_name(name)
        return self.find_count(name) if found is None else found

    def find_name(self, name: str) -> int | None:
        """The node of this name, or else the only one with another spelling of it."""
        if is_reserved(name):
            return None
        return self.get(nfc(name), self._by_key.get(spelling_key(name)))

    def find_count(self, name: str) -> int | None:
        """The node of the vertex with this number."""
        return self.counted.get(unpadded(spelling_key(name)))

    @cached_property
    def _by_key(self) -> dict[str, int | None]:
        found: dict[str, int | None] = {}
        for name, index in self.items():
            key = spelling_key(name)
            found[key] = index if found.get(key, index) == index else None
        return found


def resolve_names(
    who: Sequence[str], nodes: int, labels: Mapping[str, int] | None = None
) -> list[int]:
    """Resolve names and ranges to indices, in the given order and without duplicates.

    Raises:
        ConfigError: a name is not one of n1 .. n`nodes`, or of `labels`.
    """
    found: dict[int, None] = {}
    for text in who:
        match = _NAMES.fullmatch("n1-n" + str(nodes) if text == "all" else text)
        if match is None:
            found[_index_of_label(text, NameIndex.of(labels))] = None
            continue
        first, last = int(match[1]), int(match[2] or match[1])
        if not 1 <= first <= last <= nodes:
            raise ConfigError(f"'{text}' is not within n1 .. n{nodes}")
        found |= dict.fromkeys(range(first - 1, last))
    return list(found)


def _index_of_label(text: str, labels: NameIndex) -> int:
    if (index := labels.find(text)) is not None:
        return index
    raise ConfigError(f"'{text}' names no node, {name_hint(text, labels)}")


def name_hint(text: str, labels: Mapping[str, int]) -> str:
    """Say what was expected in place of a text that names no node."""
    if near := difflib.get_close_matches(text, labels, n=1):
        return f"did you mean {near[0]!r}?"
    hint = "expected 'all', a name (n3) or a range (n3-n7)"
    return f"{hint}; the topology has {list_text([*map(repr, labels)])}" if labels else hint


def count_of(who: int | float, among: int) -> int:
    """Convert a number, or a share of `among`, to a node count of at least one."""
    return max(1, round(who * among)) if isinstance(who, float) else who


def unpadded(name: str) -> str:
    """A node's name without leading zeros: n01 is n1."""
    return re.sub(r"^n0+(?=[0-9]+$)", "n", name)


class ByName[T](dict[str, T]):
    """Values by the name of their node; "n1" also finds "n01", and so does a label."""

    _labels: NameIndex | None = None

    def labelled(self, labels: Mapping[str, int]) -> ByName[T]:
        """Return itself, and from now on also find the index of a node by these names."""
        self._labels = NameIndex.of(labels)
        return self

    def _key(self, name: object) -> str:
        if self._labels is not None and (index := self._labels.find(str(name))) is not None:
            name = f"n{index + 1}"
        return next((key for key in self if unpadded(key) == unpadded(str(name))), "")

    def __missing__(self, name: str) -> T:
        if key := self._key(name):
            return self[key]
        raise KeyError(name)

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or bool(self._key(name))

    def get(self, name: str, default: Any = None) -> Any:
        """A node's value, or the default."""
        return self[name] if name in self else default


def names(nodes: int) -> tuple[str, ...]:
    """The nodes' names, n1 .. n20 padded to equal length, so that they sort by number."""
    width = len(str(nodes))
    return tuple(f"n{index:0{width}d}" for index in range(1, nodes + 1))
