"""Compares the names that a study lists with those of the nodes that are there.

A count of nodes cannot stand for the list, since a second "south" would pass for west.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable


def lacking(listed: Iterable[str], names: Collection[str]) -> list[str]:
    """Return the listed names that no node has."""
    return sorted(name for name in listed if name not in names)


def doubled(listed: Iterable[str], names: Collection[str]) -> list[str]:
    """Return the listed names that several nodes have."""
    uses = Counter(names)
    return sorted(name for name in listed if uses[name] > 1)
