"""Node names, and the selectors (`who`) that choose nodes by share, number or name."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, TypeAlias, TypeVar

from pydantic import (
    BeforeValidator,
)

from p2pfl.errors import ConfigError
from p2pfl.support.text import nfc
from p2pfl.support.units import list_text

T = TypeVar("T")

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


Who: TypeAlias = Annotated[int | float | tuple[str, ...], BeforeValidator(_check_selector)]


def _check_names(who: Any) -> Any:
    if isinstance(who, int | float):
        raise ValueError("expected names and ranges (['n1', 'n5-n8'])")
    return () if who in ([], ()) else _check_selector(who)


Names: TypeAlias = Annotated[tuple[str, ...], BeforeValidator(_check_names)]


def is_reserved(text: str) -> bool:
    """Whether a text selects nodes in any scenario: "all", a name (n3) or a range (n3-n7)."""
    return text == "all" or _NAMES.fullmatch(text) is not None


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
            found[_index_of_label(text, labels or {})] = None
            continue
        first, last = int(match[1]), int(match[2] or match[1])
        if not 1 <= first <= last <= nodes:
            raise ConfigError(f"'{text}' is not within n1 .. n{nodes}")
        found |= dict.fromkeys(range(first - 1, last))
    return list(found)


def _index_of_label(text: str, labels: Mapping[str, int]) -> int:
    if nfc(text) in labels:
        return labels[nfc(text)]
    hint = "expected 'all', a name (n3) or a range (n3-n7)"
    if near := difflib.get_close_matches(text, labels, n=1):
        hint = f"did you mean {near[0]!r}?"
    elif labels:
        hint += f"; the topology has {list_text([*map(repr, labels)])}"
    raise ConfigError(f"'{text}' names no node, {hint}")


def count_of(who: int | float, among: int) -> int:
    """Convert a number, or a share of `among`, to a node count of at least one."""
    return max(1, round(who * among)) if isinstance(who, float) else who


def unpadded(name: str) -> str:
    """A node's name without leading zeros: n01 is n1."""
    return re.sub(r"^n0+(?=[0-9]+$)", "n", name)


class ByName(dict[str, T]):
    """Values by the name of their node; "n1" also finds "n01", and so does a label."""

    _labels: Mapping[str, int] | None = None

    def labelled(self, labels: Mapping[str, int]) -> ByName[T]:
        """Return itself, and from now on also find the index of a node by these names."""
        self._labels = labels
        return self

    def _key(self, name: object) -> str:
        if self._labels and (index := self._labels.get(nfc(str(name)))) is not None:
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
        return self[name] if name in self else default  # noqa: SIM401


def names(nodes: int) -> tuple[str, ...]:
    """The nodes' names, n1 .. n20 padded to equal length, so that they sort by number."""
    width = len(str(nodes))
    return tuple(f"n{index:0{width}d}" for index in range(1, nodes + 1))
