"""Reads topology rules from TOML files, and from the graph files of `graph_files/`.

networkx is imported lazily, to keep a node's start fast.
"""

from __future__ import annotations

import difflib
import logging
import math
from collections.abc import Mapping
from functools import cache, lru_cache, partial
from os.path import isfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.core.topology import EDGES, RULES, Rule, edges, parse_rule, with_parameter
from p2pfl.errors import ConfigError
from p2pfl.support.files import read_bounded, user_path
from p2pfl.support.text import nfc
from p2pfl.support.toml import TOPOLOGY_ENDINGS, files_by_name, parse_toml

if TYPE_CHECKING:
    import networkx as nx

log = logging.getLogger(__name__)
_warn_once = cache(partial(log.warning, "%s"))

NODES_MAX = 100_000
"""Of a scenario. The reading of a graph file stops as soon as it links more."""


def load_rule(text: str, nodes_max: float = NODES_MAX) -> Rule:
    """Parse `text` as a rule, or read it as a file if `is_topology_file` says so.

    A file that is not there may be one that comes with p2pfl, with or without `topologies/`.

    Raises:
        ConfigError: as for `read_rule` and `p2pfl.core.topology.parse_rule`.
    """
    return read_rule(_located(text), nodes_max) if is_topology_file(text) else parse_rule(text)


def load_rule_of_node(text: str, name: str) -> Rule:
    """Read a topology file for the real node with this name, which may be a label in it.

    Programs such as igraph and yEd make the ids up, and keep the names of devices in labels.

    Raises:
        ConfigError: as for `read_rule`, but no graph is too large.
    """
    rule, labels = load_rule(text, math.inf), load_labels(text, math.inf)
    if nfc(name) not in labels.values():
        return rule
    from p2pfl.topology_files.graph_files.vertices import can_be_vertices, merely_count

    named = {end: labels.get(end, end) for link in rule.links for end in link}
    are_made_up = name not in named and merely_count(list({*labels, *named}))
    if not (are_made_up and can_be_vertices(list(named.values()))):
        return rule
    return edges([vertex_name(named[end]) for end in link] for link in rule.links)


def load_labels(text: str, nodes_max: float = NODES_MAX) -> Mapping[str, str]:
    """Return the labels by vertex, if `text` names a graph file that `load_rule` reads."""
    if not is_topology_file(text) or text.lower().endswith(".toml"):
        return {}
    path = _located(text)
    return _graph_file(read_bounded(path), path.name, nodes_max)[1]


def _located(text: str) -> Path:
    path = user_path(text)
    if not isfile(path) and path.parent in (Path(), Path("topologies")):
        return files_by_name("topologies", path.suffix.lower()).get(path.stem, path)
    return path


def is_topology_file(text: str) -> bool:
    """Whether `text` has one of `TOPOLOGY_ENDINGS`, in any letter case, and lists no links."""
    return text.lower().endswith(TOPOLOGY_ENDINGS) and not text.startswith(EDGES)


def read_rule(path: Path, nodes_max: float = NODES_MAX) -> Rule:
    """Read a topology file.

    TOML: `rule = "torus"` with its parameter under its own name (`columns = 4`), or
    `edges = [["a", "b"], ...]` with ids or names; `description` is free text. Any other
    format: a graph with mutual links, whose vertices are ids or names, at most `nodes_max`.

    Raises:
        ConfigError: naming the file, the key, its value and what is allowed.
    """
    try:
        return _from_table(_table(path, nodes_max))
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


def description(path: Path) -> str:
    """Return a topology file's description as one line; empty if it has none.

    TOML: the key `description`. Other formats: the attribute `description` of the graph.

    Raises:
        ConfigError: the file cannot be read, or is not of the format that its name says.
    """
    try:
        text = _table(path, NODES_MAX).get("description")
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return " ".join(text.split()) if isinstance(text, str) else ""


def _table(path: Path, nodes_max: float) -> dict[str, Any]:
    try:
        content = read_bounded(path)
    except OSError as error:
        raise ConfigError(f"cannot be read: {error.strerror}") from None
    except ValueError as error:
        # an invalid path, such as one with a NUL byte
        raise ConfigError(f"cannot be read: {error}") from None
    if path.suffix.lower() in set(TOPOLOGY_ENDINGS) - {".toml"}:
        return _graph_file(content, path.name, nodes_max)[0]
    return parse_toml(content)


def _from_table(table: Mapping[str, Any]) -> Rule:
    values = {key: value for key, value in table.items() if key != "description"}
    if ("rule" in values) == ("edges" in values):
        raise ConfigError("exactly one of the keys 'rule' and 'edges' is needed")
    if "edges" in values:
        _reject_unknown(values, ["edges"])
        if not isinstance(values["edges"], list):
            raise ConfigError(f"'edges' is {values['edges']!r}, expected a list of pairs")
        for pair in values["edges"]:
            if not isinstance(pair, list):
                raise ConfigError(f'\'edges\' holds {pair!r}, expected pairs such as ["a", "b"]')
        return edges(values["edges"])
    name = values["rule"]
    if not isinstance(name, str):
        raise ConfigError(f"'rule' is {name!r}, expected a name such as \"ring\"")
    name = name.strip().lower() if name.strip().lower() in RULES else name
    if name not in RULES:
        return parse_rule(name)
    parameter = RULES[name].parameter
    _reject_unknown(values, ["rule", *([parameter] if parameter else [])])
    number = values.get(parameter) if parameter else None
    if number is not None and type(number) is not int:
        raise ConfigError(f"'{parameter}' is {number!r}, expected an integer")
    return with_parameter(name, number, f"rule '{name}'")


def _reject_unknown(values: Mapping[str, Any], allowed: list[str]) -> None:
    allowed = [*allowed, "description"]
    for key in values:
        if key not in allowed:
            near = difflib.get_close_matches(key, allowed, n=1)
            hint = f", did you mean '{near[0]}'?" if near else f"; known: {', '.join(allowed)}"
            raise ConfigError(f"unknown key '{key}' = {values[key]!r}{hint}")


@lru_cache(maxsize=4)  # a scenario asks many times
def _graph_file(
    content: bytes, name: str, nodes_max: float
) -> tuple[dict[str, Any], dict[str, str]]:
    """Convert a graph file to the table that the equivalent TOML file would give, and labels."""
    import networkx as nx

    from p2pfl.topology_files.graph_files import read_graph
    from p2pfl.topology_files.graph_files.vertices import label_of

    drawn = read_graph(content, "." + name.lower().rpartition(".")[2], nodes_max)
    graph = simple_graph(drawn)
    if has_weights(drawn):
        _warn_once(f"{name}: the weights of its links are not used; see gossip.mixing_rule")
    if lone := list(nx.isolates(graph)):
        _warn_once(f"{name}: nodes without a link are left out: {len(lone)}, such as {lone[0]!r}")
    vertices = {node: nfc(vertex_name(node)) for node in graph}
    links = [[vertices[end] for end in link] for link in graph.edges()]
    labels = {
        vertices[node]: label for node, data in graph.nodes(data=True) if (label := label_of(data))
    }
    return {"edges": links, "description": graph.graph.get("description")}, labels


def simple_graph(graph: nx.Graph) -> nx.Graph:
    """Return an undirected copy without self-loops, in which a doubled link counts once.

    Raises:
        ConfigError: an arrow has no counterpart.
    """
    import networkx as nx

    for a, b in graph.edges():
        if not graph.has_edge(b, a):
            raise ConfigError(
                f"the graph is directed: {a} is linked to {b}, but not {b} to {a}; links must be "
                "mutual"
            )
    simple = nx.Graph(graph)
    simple.remove_edges_from(list(nx.selfloop_edges(simple)))
    return simple


def has_weights(graph: nx.Graph) -> bool:
    """Whether a link between two vertices has a weight other than 1."""
    return any(a != b and weight != 1 for a, b, weight in graph.edges(data="weight", default=1))


def vertex_name(vertex: object) -> str:
    """Name a vertex for a rule, where a comma separates links; a grid's "(0, 1)" is "(0 1)"."""
    return str(vertex).replace(", ", " ")
