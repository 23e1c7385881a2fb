"""Turns the topologies that a script can give into text, which is what a scenario stores."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.core.topology import edges
from p2pfl.errors import ConfigError
from p2pfl.topology_files import has_weights, simple_graph, vertex_name

if TYPE_CHECKING:
    import networkx as nx

log = logging.getLogger(__name__)

type Topology = str | os.PathLike[str] | Iterable[Any]
"""A rule's name, a file, a networkx graph, a list of edges, or an adjacency matrix."""

_EXPECTED = "expected a rule, a path, a networkx graph, a list of pairs or a square matrix"


def topology_text(topology: object) -> str:
    """Return a rule or a path as it is, and a graph as "edges:A--B,B--C".

    Raises:
        ValueError: it is no `Topology`, or its graph is not undirected and connected.
    """
    if isinstance(topology, str | os.PathLike):
        return os.fsdecode(topology)
    import networkx as nx

    given = topology if isinstance(topology, nx.Graph) else _graph_of(topology)
    try:
        graph = simple_graph(given)
        for vertex in nx.isolates(graph):
            raise ValueError(f"the vertex {vertex} has no link; the graph must be connected")
        if has_weights(given):
            log.warning("topology: the weights of its links are not used; see gossip.mixing_rule")
        return edges([vertex_name(end) for end in link] for link in graph.edges()).text
    except ConfigError as error:
        raise ValueError(str(error)) from None


def _graph_of(table: Any) -> nx.Graph:
    """Read rows of two as edges; the adjacency matrix of two nodes means the same either way."""
    import networkx as nx

    if hasattr(table, "columns") and (named := _named_graph(table)) is not None:
        return named
    if hasattr(table, "toarray"):  # a sparse matrix
        table = table.toarray()
    if hasattr(table, "__array__"):
        table = table.__array__().tolist()
    if isinstance(table, dict) or not isinstance(table, Iterable):
        raise ValueError(_EXPECTED)
    rows = [list(row) if np.iterable(row) and not isinstance(row, str) else [] for row in table]
    try:
        if all(len(row) == 2 for row in rows):
            return nx.from_edgelist(rows)
        matrix = np.asarray_chkfinite(rows, np.float64)
        return nx.from_numpy_array(matrix, create_using=nx.DiGraph)
    except TypeError, ValueError, nx.NetworkXError:
        raise ValueError(_EXPECTED) from None


def _named_graph(frame: Any) -> nx.Graph | None:
    """Read a square data frame with the names of its columns or rows; None for any other."""
    import networkx as nx

    columns, numbers = list(frame.columns), list(range(len(frame)))
    rows = list(getattr(frame, "index", numbers))
    if len(rows) != len(columns) or (len(rows) == 2 and (rows == numbers or {*rows} != {*columns})):
        return None  # a list of edges
    if {*rows} != {*columns}:
        if numbers not in (rows, columns):
            raise ValueError("the rows and the columns of the matrix must have the same names")
        rows = columns = columns if rows == numbers else rows
    if len({*rows}) < len(rows):
        raise ValueError("the matrix has a name twice")
    matrix = np.asarray(frame)[:, [columns.index(name) for name in rows]]
    return nx.relabel_nodes(_graph_of(matrix), dict(enumerate(rows)))
