"""Reads GML (Himsolt, "GML: A portable graph file format") as editors and libraries write it.

networkx's parser keeps to the grammar, which Gephi's ids and yEd's labels do not.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import networkx as nx
from networkx.readwrite.gml import unescape

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import decode_text
from p2pfl.support.readers.grid import quoted
from p2pfl.support.readers.numbers import parse_number
from p2pfl.topology_files.graph_files.vertices import (
    VertexCount,
    can_be_vertices,
    plain,
    whole_number,
    with_names_as_labels,
)

_GAP = r"(?:\s++|#[^\n]*+)*+"
_ITEM = re.compile(
    rf'{_GAP}(?:(?P<close>\])|(?P<key>[^\s\[\]"]++){_GAP}'
    r'(?:(?P<open>\[)|"(?P<text>[^"]*+)"|(?P<word>[^\s\[\]"#]++))|(?P<end>\Z)|(?P<fault>))'
)
"""The end of a list, or a key with its value: a list, a text in quotes, or a word."""
_OF_GEPHI = re.compile(r'^\s*Creator "?Gephi', re.MULTILINE)
_GEPHI_ID = re.compile(
    r'^( *(?:id|source|target) )(?!.* (?:label|source|target) )([^"\[\]\n]+)$', re.MULTILINE
)
_GEPHI_LABEL = re.compile(r'^( *label )"(?!.*" \w+ ")(.*)"$', re.MULTILINE)
_INTEGER = re.compile(r"[+-]?[0-9]{1,99}")
_EXPECTED = "expected graph [ node [ id 0 ] ... edge [ source 0 target 1 ] ... ]"


def read_gml(content: bytes, count: VertexCount) -> nx.Graph:
    """Read GML. Its ids are mostly mere numbers, so the labels are the vertices if they can be."""
    nodes: dict[str, dict[str, str]] = {}
    links: list[dict[str, str]] = []
    graphs: list[dict[str, str]] = []
    for path, values in _lists(_mend_gephi(decode_text(content))):
        if path == ("graph",):
            graphs.append(values)
        elif path == ("graph", "node"):
            if (vertex := _field(values, "id", f"node {len(nodes) + 1}")) in nodes:
                raise ConfigError(f"two nodes have the id {quoted(vertex)}")
            nodes[vertex] = {k: v for k, v in values.items() if k.lower() in ("label", "name")}
        elif path == ("graph", "edge"):
            links.append(values)
            where = f"edge {len(links)}"
            count.add_link(_field(values, "source", where), _field(values, "target", where))
    if len(graphs) != 1:
        raise ConfigError(f"not GML: it has {len(graphs)} graphs, {_EXPECTED}")
    graph = _graph(graphs[0], nodes, links)
    labels = {vertex: values.get("label", "") for vertex, values in nodes.items()}
    if can_be_vertices(list(labels.values())):
        return nx.relabel_nodes(graph, labels)
    return with_names_as_labels(graph)


def _graph(
    header: dict[str, str], nodes: dict[str, dict[str, str]], links: list[dict[str, str]]
) -> nx.Graph:
    is_directed = header.get("directed", "0") != "0"
    graph = nx.MultiDiGraph() if is_directed else nx.MultiGraph()
    graph.graph["description"] = header.get("description")
    graph.add_nodes_from(nodes.items())
    for number, link in enumerate(links, 1):
        ends = link["source"], link["target"]
        for end in ends:
            if end not in graph:
                raise ConfigError(f"edge {number} ends at {quoted(end)}, which is no node's id")
        weight = parse_number(link.get("weight", link.get("value", "1")))  # Gephi's is `value`
        graph.add_edge(*ends, weight=weight)
        if is_directed and link.get("directed") == "0":
            graph.add_edge(*reversed(ends), weight=weight)
    return graph


def _field(values: dict[str, str], key: str, where: str) -> str:
    if key not in values:
        raise ConfigError(f"not GML: {where} has no '{key}'")
    return values[key]


def _mend_gephi(text: str) -> str:
    """Gephi writes ids without quotes, even with spaces, and leaves quotes within labels."""
    if not _OF_GEPHI.search(text, 0, 1000):
        return text
    text = _GEPHI_ID.sub(r'\1"\2"', text)
    return _GEPHI_LABEL.sub(lambda found: f'{found[1]}"{_escaped(found[2])}"', text)


def _escaped(label: str) -> str:
    return label.replace('"', "&quot;")


def _lists(text: str) -> Iterator[tuple[tuple[str, ...], dict[str, str]]]:
    """Yield the graph and each list in it as it closes: the keys that lead to it, and its values.

    Raises:
        ConfigError: the text is not GML.
    """
    keys: list[str] = []
    values: list[dict[str, str]] = [{}]
    for item in _ITEM.finditer(text):
        if item["open"]:
            keys.append(item["key"])
            values.append({})
        elif item["close"] and keys:
            if len(keys) <= 2:
                yield tuple(keys), values[-1]
            del keys[-1], values[-1]
        elif item["key"] and not (keys == ["graph"] and item["key"] in ("node", "edge")):
            values[-1].setdefault(item["key"], _value(item))
        elif item["end"] is not None:
            if keys:
                raise ConfigError(f"not GML: it ends before the ']' of {quoted(keys[-1])}")
        else:
            line = text.count("\n", 0, item.end())
            shown = quoted(text.split("\n", line + 1)[line])
            raise ConfigError(f"not GML: line {line + 1} is {shown}, {_EXPECTED}")


def _value(item: re.Match[str]) -> str:
    if (word := item["word"]) is None:
        return plain(unescape(item["text"]))
    if _INTEGER.fullmatch(word):
        return str(int(word))
    return whole_number(word) if item["key"] in ("id", "source", "target") else plain(word)
