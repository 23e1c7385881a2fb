"""The names that a drawn graph gives its devices, beside the nodes' own n1, n2, ...

A name such as n3 always means the third node, so a label can never take it from that node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from p2pfl.core.topology import EDGES
from p2pfl.errors import ConfigError
from p2pfl.scenario.spec.selectors import NameIndex, is_reserved, names, unpadded
from p2pfl.support.text import printable
from p2pfl.support.units import list_text
from p2pfl.topology_files import is_topology_file, load_labels, load_rule


@dataclass(frozen=True, slots=True)
class Labels:
    """The graph's names of a scenario's nodes.

    Attributes:
        shown: the label, or else the name of the vertex, by the name of each node that has one.
        indices: the index of the node that each label or name of a vertex means.
        notes: say which labels are not used.
    """

    shown: Mapping[str, str] = field(default_factory=dict)
    indices: NameIndex = field(default_factory=NameIndex)
    notes: tuple[str, ...] = ()

    def title(self, name: str) -> str:
        """Return a node's name for display: "gateway (n6)", or "n6" without a label."""
        return f"{self.shown[name]} ({name})" if name in self.shown else name


def vertex_indices(links: Iterable[tuple[str, str]], nodes: int) -> dict[str, int | None]:
    """Return the index of the node that each vertex is, or None if it is none.

    If there is a vertex for each node, but under other names, they are taken in sorted order.
    """
    listed = sorted({vertex for link in links for vertex in link}, key=_vertex_order)
    known, bare = {f"n{at + 1}": at for at in range(nodes)}, {*map(unpadded, listed)}
    is_from_zero = bare == {f"n{at}" for at in range(nodes)}
    if len(listed) == nodes and (is_from_zero or bare.isdisjoint(known)):
        return {vertex: at for at, vertex in enumerate(listed)}
    return {vertex: known.get(unpadded(vertex)) for vertex in listed}


def _vertex_order(vertex: str) -> list[tuple[int, str]]:
    """Sorts numbers by their value, and the "(row column)" of a grid row by row."""
    parts = vertex.split() if vertex.startswith("(") else [vertex]
    return [(len(part), part) for part in parts]


def read_labels(topologies: Iterable[str], nodes: int) -> Labels:
    """Return the labels of the first topology that has any, or else of the first graph.

    Raises:
        ConfigError: a file cannot be read, or a graph has another number of nodes.
    """
    first = Labels()
    for text in topologies:
        if text.startswith(EDGES) or is_topology_file(text):
            labels = _labels_of(text, nodes)
            # these labels only refer to the numbers of an earlier graph
            are_known = all(first.indices.find_count(name) is not None for name in labels.indices)
            if labels.notes or not are_known:
                return labels
            if not first.indices.counted:
                first = labels
    return first


def _labels_of(topology: str, nodes: int) -> Labels:
    every = vertex_indices(load_rule(topology).links, nodes)
    vertices = {vertex: at for vertex, at in every.items() if at is not None}
    if every and not vertices:
        raise ConfigError(
            f"topology must link the scenario's {nodes} nodes, and links {len(every)} nodes"
        )
    ours, drawn = names(nodes), load_labels(topology)
    is_counted = any(vertices == {str(at + first): at for at in range(nodes)} for first in (0, 1))
    indices = {} if is_counted else {v: at for v, at in vertices.items() if not is_reserved(v)}
    uses, unused = Counter(drawn.values()), []
    # beside labels that are numbers too, the numbers of vertices would mean other nodes
    has_numbers = any(label.isdecimal() and label != vertex for vertex, label in drawn.items())
    for vertex, at in vertices.items():
        label = drawn.get(vertex)
        if label is None or unpadded(label) == unpadded(ours[at]):
            continue
        # a label that repeats its vertex adds nothing, unless it is one of those numbers
        if label == vertex and not (is_counted and has_numbers):
            continue
        if is_reserved(label) or label in indices or uses[label] > 1:
            unused.append(f"{label!r} on {ours[at]}")
        else:
            indices[label] = at
    note = (
        f"topology: labels that also mean other nodes are not used: {list_text(unused)}; "
        "give each device a name of its own that is not of the form n3"
    )
    shown = {ours[at]: printable(name) for name, at in indices.items()}
    is_from_n0 = not indices and "n0" in map(unpadded, vertices)
    counted = {unpadded(vertex): at for vertex, at in vertices.items()}
    index = NameIndex(indices, counted if is_from_n0 or (is_counted and not has_numbers) else {})
    return Labels(shown, index, (note,) if unused else ())
