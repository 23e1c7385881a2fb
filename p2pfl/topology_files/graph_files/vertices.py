"""What the names and numbers of vertices mean, whichever format and program has written them.

A scenario places vertices on its nodes by their ids, and looks up labels afterwards. So a label
replaces an id only where it says which node the vertex is, or where the format has no other name.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

import networkx as nx

from p2pfl.errors import ConfigError
from p2pfl.support.text import nfc

_FLOAT = re.compile(r"[0-9]{1,15}\.0*|[0-9](\.[0-9]+)?[eE]\+(0[0-9]|1[0-4])")
"""Spellings of pandas (3.0) and numpy (3.000e+00), small enough for a float to hold exactly."""


@dataclass
class VertexCount:
    """Counts the vertices that have a link while a file is read, to refuse a huge one early."""

    limit: float
    _seen: set[str] = field(default_factory=set)

    def add_link(self, source: str, target: str) -> None:
        """Count the ends of a link.

        Raises:
            ConfigError: there are more vertices than the limit now.
        """
        if source == target or (source in self._seen and target in self._seen):
            return
        self._seen.update((whole_number(source), whole_number(target)))
        if len(self._seen) > self.limit:
            raise ConfigError(
                f"it links more than {self.limit:,} nodes, which is the limit here; save a part "
                "of the graph"
            )


def plain(name: str) -> str:
    """Return a name on one line, in the Unicode form in which names are compared."""
    return nfc(" ".join(name.split()))


def whole_number(name: str) -> str:
    """Return "3" for a float that spells that number, and any other name as it is."""
    is_whole = _FLOAT.fullmatch(name) and float(name).is_integer()
    return str(int(float(name))) if is_whole else name


def with_whole_numbers(graph: nx.Graph) -> nx.Graph:
    """Spell the vertices as integers if all are whole numbers; beside "3.1", "3.0" is a name."""
    numbers = {vertex: whole_number(vertex) for vertex in graph}
    is_changed = any(vertex != number for vertex, number in numbers.items())
    if is_changed and all(number.isdecimal() for number in numbers.values()):
        return nx.relabel_nodes(graph, numbers)
    return graph


def label_of(attributes: Mapping[str, object], key: str = "label") -> str:
    """Return the attribute of a vertex with this key, in any letter case; "" if it has none."""
    for name, value in attributes.items():
        if name.lower() == key and value is not None and (text := plain(str(value))):
            return whole_number(text) if isinstance(value, float) else text
    return ""


def with_names_as_labels(graph: nx.Graph) -> nx.Graph:
    """Let `name`, where igraph keeps a vertex's name, serve for each vertex that has no label.

    Names that count from 0 or 1 are the numbers of the vertices, since igraph's own ids only tell
    in which order it has met them.
    """
    names = {}
    for vertex, attributes in graph.nodes(data=True):
        if not label_of(attributes) and (name := label_of(attributes, "name")):
            names[vertex] = attributes["label"] = name
    return _renumbered(graph, names) if len(names) == len(graph) else graph


def with_node_names(graph: nx.Graph) -> nx.Graph:
    """Put each vertex on the node that its label names, if the labels are n1, n2, ..."""
    labels = {vertex: label_of(attributes) for vertex, attributes in graph.nodes(data=True)}
    are_node_names = all(label.startswith("n") for label in labels.values())
    return _renumbered(graph, labels) if are_node_names else graph


def _renumbered(graph: nx.Graph, names: Mapping[str, str]) -> nx.Graph:
    """Replace ids that merely count by names that count in another order."""
    if not (merely_count(list(names)) and _counts(list(names.values()))):
        return graph
    if sorted(names, key=_number) == sorted(names, key=lambda vertex: _number(names[vertex])):
        return graph
    return nx.relabel_nodes(graph, names)


def merely_count(ids: list[str]) -> bool:
    """Whether a program has made these ids up: 0, 1, ... or 1, 2, ... or n0, n1, ..."""
    return _counts(ids) and ("n0" in ids or all(map(str.isdecimal, ids)))


def _counts(names: list[str]) -> bool:
    if not all(re.fullmatch(r"n?[0-9]{1,9}", name) for name in names):
        return False
    numbers = sorted(map(_number, names))
    return any(numbers == list(range(first, first + len(names))) for first in (0, 1))


def _number(name: str) -> int:
    return int(name.removeprefix("n"))


def can_be_vertices(labels: list[str]) -> bool:
    """Whether labels are distinct and fit a rule, which separates links by "," and ends by "--"."""
    are_distinct = len(set(labels)) == len(labels)
    return are_distinct and not any(re.search(r"^$|,(?! )|--", label) for label in labels)
