"""Parses the usual file formats of graphs into networkx graphs.

Each reader keeps what the file says, also doubled links, self-loops and arrows. The attribute
`label` of a vertex is its name for people. `topology_files.py` makes a topology of the graph.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Sequence
from io import BytesIO
from typing import Any

import networkx as nx

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import decode_text
from p2pfl.support.files import FILE_BYTES
from p2pfl.support.readers.delimited import read_csv
from p2pfl.support.readers.grid import Expected, name_key, quoted
from p2pfl.support.readers.numbers import parse_number
from p2pfl.support.text import nfc

log = logging.getLogger(__name__)

_ENDS = (("source", "target"), ("from", "to"), ("src", "dst"))
"""What headers call the two ends of a link."""
_NAME_THE_ENDS = "call the columns of a link's ends 'source' and 'target'"

_GML_START = re.compile(r'"[^"]*"|#[^\n]*|\b(graph\s*\[)')
"""The start of a GML graph, and the texts and comments that must not be taken for it."""
_FIELD = re.compile(r'"([^"]*)"|(\{.*\})|([#%].*)|(\S+)')
"""In a line of an edge list: a name in quotes, networkx's attributes, a comment, or a word."""
_WEIGHT = re.compile(r"""["']weight["']: *(?:[\w.]+\()?([^,})]*)""")


def read_graphml(content: bytes) -> nx.Graph:
    """Read GraphML; raises `ConfigError`, as all readers here do."""
    try:
        return nx.read_graphml(BytesIO(_as_xml(content)))
    except (nx.NetworkXError, SyntaxError, LookupError, ValueError) as error:
        # a damaged XML file is a SyntaxError to the parser, an unknown encoding a LookupError
        raise ConfigError(f"not GraphML: {error}") from None
    except RecursionError:
        raise ConfigError("its groups are nested too deeply; save it without groups") from None


def _as_xml(content: bytes) -> bytes:
    """Recode to UTF-8, as editors change a file's encoding but not its declaration."""
    declared = re.match(rb"<\?xml[^>]*encoding=[\"'](?!utf)", content, re.IGNORECASE)
    if declared:
        return content
    return re.sub(r"\A\s*<\?xml[^>]*>", "", decode_text(content)).encode()


def read_gml(content: bytes) -> nx.Graph:
    """Read GML. Its ids are mere numbers, so the labels are the vertices if they can be."""
    # networkx refuses a doubled link unless the file announces it, and real maps do not
    text = _GML_START.sub(
        lambda found: f"{found[0]} multigraph 1 " if found[1] else found[0], decode_text(content)
    )
    try:
        graph = nx.parse_gml(text, label=None)
    except nx.NetworkXError as error:
        raise ConfigError(f"not GML: {error}") from None
    except (AttributeError, LookupError, TypeError, ValueError, RecursionError):
        # networkx does not check the types of what it has parsed
        raise ConfigError(
            "not GML: expected graph [ node [ id 0 ] ... edge [ source 0 target 1 ] ... ]"
        ) from None
    labels = {node: _plain(str(label)) for node, label in graph.nodes(data="label", default="")}
    are_distinct = len(set(labels.values())) == len(labels)
    # a rule's text separates links by "," and their ends by "--"
    fit_a_rule = not any(re.search(r"^$|,(?! )|--", label) for label in labels.values())
    return nx.relabel_nodes(graph, labels) if are_distinct and fit_a_rule else graph


def read_node_link(content: bytes) -> nx.Graph:
    """Read the JSON of networkx and d3, whose links are under `edges` or `links`."""
    try:
        data = json.loads(decode_text(content))
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"not JSON: {error}") from None
    nodes = _objects(data, "nodes")
    links = _objects(data, "links" if "links" in data else "edges")
    graph = nx.MultiDiGraph() if data.get("directed") is True else nx.MultiGraph()
    if isinstance(data.get("graph"), dict):
        graph.graph["description"] = data["graph"].get("description")
    for place, node in enumerate(nodes):
        vertex = _json_vertex(node.get("id", place))
        if vertex in graph:
            raise ConfigError(f"two nodes have the id {quoted(vertex)}")
        graph.add_node(vertex, label=node.get("label", node.get("name")))
    for number, link in enumerate(links, 1):
        if link.get("source") is None or link.get("target") is None:
            raise ConfigError(f"link {number} needs a 'source' and a 'target'")
        ends = [_json_vertex(link["source"]), _json_vertex(link["target"])]
        for end in ends:
            if end not in graph:
                raise ConfigError(f"link {number} ends at {quoted(end)}, which is no node's id")
        graph.add_edge(*ends, weight=link.get("weight", 1))
    return graph


def _objects(data: Any, key: str) -> list[dict[str, Any]]:
    found = data.get(key) if isinstance(data, dict) else None
    if not isinstance(found, list) or not all(isinstance(one, dict) for one in found):
        raise ConfigError(
            'not node-link JSON: expected {"nodes": [{"id": "a"}, ...], '
            '"edges": [{"source": "a", "target": "b"}, ...]}'
        )
    return found


def _json_vertex(value: Any) -> str:
    """JSON has lists where networkx has tuples, as for the vertices of a grid."""
    return _plain(str(tuple(value) if isinstance(value, list) else value))


def read_edge_list(content: bytes) -> nx.Graph:
    """Read lines of two names, which a weight or networkx's attributes may follow."""
    lines = enumerate(decode_text(content).splitlines(), 1)
    rows = {number: fields for number, line in lines if (fields := _fields(line))}
    _refuse_matrix(list(rows.values()))
    graph = nx.MultiGraph()
    for number, fields in rows.items():
        # a header, which is no link
        if not graph and tuple(map(name_key, fields[:2])) in _ENDS:
            continue
        weight = _weight(fields[2:])
        if len(fields) < 2 or weight is None:
            raise ConfigError(
                f"line {number} is {quoted(' '.join(fields))}, expected two names; put a name "
                "with spaces in double quotes, and end the name of a file with commas in .csv"
            )
        graph.add_edge(*fields[:2], weight=weight)
    _warn_of_two_spellings(graph)
    return graph


def _fields(line: str) -> list[str]:
    """Split a line at its tabs, or else at its spaces, and drop its comment."""
    if "\t" in line.strip():
        line = " ".join(map(_as_one_field, line.split("\t")))
    found = _FIELD.finditer(line)
    return [_plain(one[1] or one[2] or one[4] or "") for one in found if not one[3]]


def _as_one_field(cell: str) -> str:
    cell = cell.strip()
    return f'"{cell}"' if cell and cell[0] not in '"{#%' else cell


def _weight(attributes: Sequence[str]) -> float | None:
    """The weight among the fields after a link's ends; None if they are no attributes."""
    if not attributes:
        return 1.0
    if attributes[0].startswith("{"):
        found = _WEIGHT.search(attributes[0])
        return (parse_number(found[1]) or 0.0) if found else 1.0
    numbers = [parse_number(one) for one in attributes]
    return None if None in numbers else numbers[0]


def read_edge_table(content: bytes) -> nx.Graph:
    """Read CSV with a link in each row, with or without a header."""
    expected = Expected(
        names=tuple(name for pair in _ENDS for name in pair),
        rows_max=FILE_BYTES,
        columns_max=2**14,
        cells_max=FILE_BYTES,
        bytes_max=FILE_BYTES,
        row_word="line",
        allows_short_rows=True,
        keeps_doubtful_rows=True,  # a vertex may be called "Total"
    )
    grid = read_csv(BytesIO(content), expected)
    cells = ([_plain(cell) for cell in row] for row in zip(*grid.columns, strict=True))
    rows = dict(zip(grid.row_numbers.tolist(), cells, strict=True))
    keys = [name_key(name) for name in grid.header]
    ends = next((pair for pair in _ENDS if set(pair) <= set(keys)), None)
    if ends is None:
        has_title = any("was skipped" in note for note in grid.notes)
        # what was skipped above the presumed header may have been links
        if has_title:
            raise ConfigError(f"its first lines are unlike the others; {_NAME_THE_ENDS}")
        ends = _ENDS[0]
        keys = [*ends, "weight"]
        if _is_first_link(grid.header, list(rows.values())):
            rows[0] = [_plain(cell) for cell in grid.header]
        else:
            header = quoted(", ".join(grid.header))
            log.warning("topology: %s is taken for a header; %s", header, _NAME_THE_ENDS)
    records = {number: dict(zip(keys, row, strict=False)) for number, row in rows.items()}
    graph = nx.MultiDiGraph()
    for number, record in records.items():
        source, target = record[ends[0]], record[ends[1]]
        if not (source and target):
            raise ConfigError(f"line {number} lacks an end of its link; complete or remove it")
        weight = parse_number(record.get("weight") or "1")
        graph.add_edge(source, target, weight=weight)
        # Gephi's column for arrows
        if record.get("type", "").casefold() != "directed":
            graph.add_edge(target, source, weight=weight)
    _warn_of_two_spellings(graph)
    return graph


def _is_first_link(first: list[str], rows: list[list[str]]) -> bool:
    """Whether a first row without known names of columns is a link, and not a header.

    The graph is connected, so a link shares an end with another one, if there is another.

    Raises:
        ConfigError: it is not clear which columns have the ends.
    """
    _refuse_matrix([first, *rows])
    has_two_ends = len(first) >= 2 and all(first[:2])
    # a third column without a number could be one of the ends
    if not has_two_ends or any(parse_number(cell) is None for cell in first[2:] if cell):
        header = ", ".join(map(quoted, first[:10]))
        raise ConfigError(f"expected a link in each row, and it has {header}; {_NAME_THE_ENDS}")
    ends = {*map(_spelling_key, first[:2])}
    return not rows or any(_spelling_key(end) in ends for row in rows for end in row[:2])


def _refuse_matrix(rows: list[list[str]]) -> None:
    """The first two columns of an adjacency matrix would pass for links between 0 and 1."""
    is_square = len(rows) > 2 and all(len(row) == len(rows) for row in rows)
    if is_square and rows == [list(column) for column in zip(*rows, strict=True)]:
        raise ConfigError("it is an adjacency matrix; list the two ends of each link instead")


def _warn_of_two_spellings(graph: nx.Graph) -> None:
    """A list of links declares no vertices, so a slip in a name makes a new one."""
    first_spellings: dict[str, str] = {}
    for name in graph:
        first = first_spellings.setdefault(_spelling_key(name), name)
        if first != name:
            log.warning("topology: %r and %r are two nodes; if not, spell them alike", first, name)
            return


def _spelling_key(name: str) -> str:
    return name_key(name).rstrip(".")


def _plain(name: str) -> str:
    return nfc(" ".join(name.split()))


READERS: dict[str, Callable[[bytes], nx.Graph]] = {
    ".graphml": read_graphml,
    ".gml": read_gml,
    ".json": read_node_link,
    ".csv": read_edge_table,
    ".tsv": read_edge_table,
    ".edgelist": read_edge_list,
    ".edges": read_edge_list,
    ".txt": read_edge_list,
}
"""By the ending of a file's name; `TOPOLOGY_ENDINGS` lists these without importing networkx."""
