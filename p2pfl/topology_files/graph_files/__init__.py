"""Parses the usual file formats of graphs into networkx graphs.

Each reader keeps what the file says, also self-loops and arrows, and raises `ConfigError` for a
file that it cannot read. Vertices are texts, and the attribute `label` of a vertex is its name for
people. The package above makes a topology of the graph.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import networkx as nx

from p2pfl.topology_files.graph_files.gml import read_gml
from p2pfl.topology_files.graph_files.graphml import read_graphml
from p2pfl.topology_files.graph_files.link_lists import read_link_list
from p2pfl.topology_files.graph_files.node_link import read_node_link
from p2pfl.topology_files.graph_files.vertices import (
    VertexCount,
    with_node_names,
    with_whole_numbers,
)

READERS: dict[str, Callable[[bytes, VertexCount], nx.Graph]] = {
    ".graphml": read_graphml,
    ".gml": read_gml,
    ".json": read_node_link,
    ".csv": partial(read_link_list, is_table=True),
    ".tsv": partial(read_link_list, is_table=True),
    ".edgelist": read_link_list,
    ".edges": read_link_list,
    ".txt": read_link_list,
}
"""By the ending of a file's name; `TOPOLOGY_ENDINGS` lists these without importing networkx."""


def read_graph(content: bytes, ending: str, nodes_max: float) -> nx.Graph:
    """Read a file with one of the endings of `READERS`.

    Raises:
        ConfigError: it is no graph of that format, or links more than `nodes_max` vertices.
    """
    return with_node_names(with_whole_numbers(READERS[ending](content, VertexCount(nodes_max))))
