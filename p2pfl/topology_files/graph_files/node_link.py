"""Reads node-link JSON, as networkx, d3 and Gephi write it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import networkx as nx

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import decode_text
from p2pfl.support.readers.grid import quoted
from p2pfl.topology_files.graph_files.vertices import VertexCount, label_of, plain, whole_number


def read_node_link(content: bytes, count: VertexCount) -> nx.Graph:
    """Read an object with `nodes`, and with `edges` or `links` that have a source and a target."""
    try:
        data = json.loads(decode_text(content))
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"not JSON: {error}") from None
    nodes = _objects(data, "nodes")
    links = _objects(data, "links" if "links" in data else "edges")
    pairs = []
    for number, link in enumerate(links, 1):
        if link.get("source") is None or link.get("target") is None:
            raise ConfigError(f"link {number} needs a 'source' and a 'target'")
        pairs.append((_end(link["source"]), _end(link["target"])))
        count.add_link(*pairs[-1])
    has_texts = any(isinstance(link["source"], str) for link in links)
    vertices, by_end = _match_ends(nodes, pairs, has_texts=has_texts)
    graph = nx.MultiDiGraph() if data.get("directed") is True else nx.MultiGraph()
    if isinstance(data.get("graph"), dict):
        graph.graph["description"] = data["graph"].get("description")
    for vertex, node in zip(vertices, nodes, strict=True):
        if vertex in graph:
            raise ConfigError(f"two nodes have the id {quoted(vertex)}")
        values = _values(node)
        graph.add_node(vertex, label=label_of(values) or label_of(values, "name"))
    for link, (source, target) in zip(links, pairs, strict=True):
        weight = _values(link).get("weight", link.get("value", 1))  # d3's is `value`
        graph.add_edge(by_end[source], by_end[target], weight=weight)
    return graph


def _objects(data: Any, key: str) -> list[dict[str, Any]]:
    found = data.get(key) if isinstance(data, dict) else None
    if not isinstance(found, list) or not all(isinstance(one, dict) for one in found):
        raise ConfigError(
            'not node-link JSON: expected {"nodes": [{"id": "a"}, ...], '
            '"edges": [{"source": "a", "target": "b"}, ...]}'
        )
    return found


def _values(item: dict[str, Any]) -> dict[str, Any]:
    """Gephi keeps the label and the weight under `attributes`."""
    attributes = item.get("attributes")
    return attributes | item if isinstance(attributes, dict) else item


def _end(value: Any) -> str:
    """d3 replaces the ends of a link by the nodes themselves, once a layout has run."""
    if isinstance(value, dict):
        value = value.get("id", value.get("index", value.get("name", value)))
    return _vertex(value)


def _vertex(value: Any) -> str:
    """JSON has lists where networkx has tuples, as for the vertices of a grid."""
    text = plain(str(tuple(value) if isinstance(value, list) else value))
    return whole_number(text) if isinstance(value, float) else text


def _match_ends(
    nodes: list[dict[str, Any]], pairs: list[tuple[str, str]], *, has_texts: bool
) -> tuple[list[str], dict[str, str]]:
    """Return the vertex of each node, and the vertex that each end of a link means.

    Raises:
        ConfigError: an end is no node in any of the `_readings`.
    """
    ends = {end for pair in pairs for end in pair}
    for vertices, references in _readings(nodes, has_texts=has_texts):
        if ends <= set(references):
            return vertices, dict(zip(references, vertices, strict=True))
    known = set(next(_readings(nodes, has_texts=has_texts))[1])
    number, end = next(
        (n, end) for n, pair in enumerate(pairs, 1) for end in pair if end not in known
    )
    raise ConfigError(f"link {number} ends at {quoted(end)}, which is no node's id")


def _readings(
    nodes: list[dict[str, Any]], *, has_texts: bool
) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the vertices of the nodes with what links may call them, the likeliest first.

    The format leaves that open: links give a node's `id`, its `key` (Gephi), or its name or its
    place in the list (d3).
    """
    places = [str(place) for place in range(len(nodes))]
    if any("id" in node for node in nodes):
        ids = [_vertex(node.get("id", place)) for place, node in enumerate(nodes)]
        yield ids, ids
        if not any(map(str.isdecimal, ids)):  # or a wrong id could pass for a place
            yield ids, places
        return
    for key in ("key", "name", None) if has_texts else (None, "key", "name"):
        names = places if key is None else [_vertex(node[key]) for node in nodes if key in node]
        if len(set(names)) == len(nodes):
            yield names, names
