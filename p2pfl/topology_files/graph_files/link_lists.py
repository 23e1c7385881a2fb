"""Reads a list of links, one in each line, whatever separates its columns.

Other tables of a graph look much alike: an adjacency matrix, or a list of neighbours for each
vertex. Their first two columns would make another graph, so they are recognised and refused.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import chain, islice

import networkx as nx

from p2pfl.errors import ConfigError
from p2pfl.support.readers.grid import name_key, quoted
from p2pfl.support.readers.numbers import parse_number
from p2pfl.topology_files.graph_files.link_rows import Row, end_columns, split_rows, weight_of
from p2pfl.topology_files.graph_files.vertices import VertexCount, whole_number

log = logging.getLogger(__name__)

_NAME_THE_ENDS = "call the columns of a link's ends 'source' and 'target'"
_A_LINK_A_LINE = "list the two ends of each link in a line instead"


def read_link_list(content: bytes, count: VertexCount, *, is_table: bool = False) -> nx.Graph:
    """Read lines of two names, which a weight or networkx's attributes may follow.

    With a header that names the ends, there may be any columns. `split_rows` explains `is_table`.
    """
    header, body, has_separator = split_rows(content, is_table=is_table)
    columns = end_columns(header) if header else None
    if header is not None and columns is not None:
        graph = _with_header(header, columns, _links_below(header, columns, body, count))
    else:
        # the first row may be a header, whose names are no vertices
        rows = list(chain(islice(body, 1), _counted(body, (0, 1), count)))
        graph = _without_header(rows, has_separator=has_separator, is_table=is_table)
    _warn_of_two_spellings(graph)
    return graph


def _counted(rows: Iterator[Row], columns: tuple[int, int], count: VertexCount) -> Iterator[Row]:
    for row in rows:
        if len(row.cells) > max(columns):
            count.add_link(row.cells[columns[0]], row.cells[columns[1]])
        yield row


def _links_below(
    header: list[str], columns: tuple[int, int], body: Iterator[Row], count: VertexCount
) -> list[Row]:
    """Leave out the header where it comes again, as in joined files, unless it names a vertex."""
    links: list[Row] = []
    repeats: list[Row] = []
    for row in body:
        if _repeats(row, header):
            repeats.append(row)
        else:
            links += _counted(iter([row]), columns, count)
    if not (links and repeats):
        return links + repeats
    ends = {row.cells[at] for row in links for at in columns if at < len(row.cells)}
    return links + [row for row in repeats if any(row.cells[at] in ends for at in columns)]


def _repeats(row: Row, header: list[str]) -> bool:
    is_text = any(cell.isalpha() for cell in row.cells[:3])  # most rows need no closer look
    return is_text and [name_key(cell) for cell in row.cells] == header


def _with_header(header: list[str], columns: tuple[int, int], rows: list[Row]) -> nx.Graph:
    graph = nx.MultiDiGraph()
    for row in rows:
        if (weight := weight_of(row.cells[len(header) :])) is None:
            raise _not_a_link(row)
        source, target = _ends(row, columns)
        record = dict(zip(header, row.cells, strict=False))
        if record.get("weight"):
            weight = parse_number(record["weight"])
        graph.add_edge(source, target, weight=weight)
        # Gephi's column for arrows
        if record.get("type", "").casefold() != "directed":
            graph.add_edge(target, source, weight=weight)
    return graph


def _without_header(rows: list[Row], *, has_separator: bool, is_table: bool) -> nx.Graph:
    graph = nx.MultiGraph()
    if not rows:
        return graph
    table = [row.cells for row in rows]
    _refuse_matrix(table)
    _refuse_neighbours(table, has_separator=has_separator)
    first = table[0]
    # a third column without a number could be one of the ends
    if has_separator and (len(first) < 2 or not first[0] or weight_of(first[2:]) is None):
        cells = ", ".join(map(quoted, first[:10]))
        raise ConfigError(f"expected a link in each row, and it has {cells}; {_NAME_THE_ENDS}")
    has_header = _is_header(table) and (is_table or len(rows) > 2)
    for row in rows:
        weight = weight_of(row.cells[2:])
        is_odd = weight is None and not (has_separator and len(row.cells) <= len(first))
        if is_odd or (len(row.cells) < 2 and not has_separator):
            raise _not_a_link(row)
        if not (has_header and row.cells == first):
            graph.add_edge(*_ends(row, (0, 1)), weight=weight)
    if has_header:
        log.warning(
            "topology: %s is taken for a header; %s", quoted(", ".join(first)), _NAME_THE_ENDS
        )
    elif has_separator and _may_be_default_header(table):
        log.warning(
            "topology: the first row is taken for a link between 0 and 1, but may be pandas' "
            "header; to tell which, %s",
            _NAME_THE_ENDS,
        )
    if _may_be_vertices(table) or _may_be_numbered(table):
        log.warning(
            "topology: only the first two columns are taken for a link's ends; if the file has "
            "row numbers or lists of neighbours, %s",
            _A_LINK_A_LINE,
        )
    return graph


def _ends(row: Row, columns: tuple[int, int]) -> tuple[str, str]:
    source, target = (row.cells[at] if at < len(row.cells) else "" for at in columns)
    if not (source and target):
        raise ConfigError(f"line {row.number} lacks an end of its link; complete or remove it")
    return source, target


def _not_a_link(row: Row) -> ConfigError:
    return ConfigError(
        f"line {row.number} is {quoted(' '.join(row.cells))}, expected two names; put a name with "
        f"spaces in double quotes, or {_NAME_THE_ENDS}"
    )


def _is_header(table: list[list[str]]) -> bool:
    """Whether the first row is no link: the graph is connected, so a link shares an end."""
    ends = set(table[0][:2])
    others = {end for row in table if row != table[0] for end in row[:2]}
    are_numbers = all(whole_number(end).isdecimal() for end in others)
    key = whole_number if are_numbers else _spelling_key
    return bool(others) and {*map(key, ends)}.isdisjoint(map(key, others))


def _may_be_default_header(table: list[list[str]]) -> bool:
    """Whether the first row numbers the columns, and the rest is another connected graph."""
    if len(table) < 2 or table[0] != [str(at) for at in range(len(table[0]))]:
        return False
    rest = nx.Graph(tuple(map(whole_number, row[:2])) for row in table[1:])
    return not rest.has_edge("0", "1") and bool(nx.is_connected(rest))


# --- tables of other shapes ----------------------------------------------------------------------


def _refuse_matrix(table: list[list[str]]) -> None:
    """The first two columns of a matrix would pass for links between 0 and 1."""
    first, below = table[0], table[1:]
    has_names = [name for name in first if name] == [row[0] for row in below]
    inner = [row[1:] for row in below] if has_names else below
    # weighted links below the first one can be symmetric by chance, but not with such a diagonal
    has_header = _is_matrix(inner) and len({row[at] for at, row in enumerate(inner)}) == 1
    if has_header or _is_matrix(table):
        raise ConfigError(f"it is an adjacency matrix; {_A_LINK_A_LINE}")
    if len(table) == 2 and len(first) == len(below[0]) > 3:
        numbers = [[whole_number(cell) for cell in row] for row in table]
        links = {(a, b) for a, b in zip(*numbers, strict=True) if a != b}
        vertices = {*chain(*numbers)}
        if len(links) == len(first) and vertices <= {*map(str, range(len(vertices) + 1))}:
            raise ConfigError(f"it has a link in each column; {_A_LINK_A_LINE}")


def _is_matrix(table: list[list[str]]) -> bool:
    """Whether a table is square, and symmetric or of zeros and ones."""
    if len(table) < 3 or any(len(row) != len(table) for row in table):
        return False
    cells = {whole_number(cell) for cell in {*chain(*table)}}
    return cells == {"0", "1"} or table == [list(column) for column in zip(*table, strict=True)]


def _refuse_neighbours(table: list[list[str]], *, has_separator: bool) -> None:
    """Refuse a line for each vertex with its neighbours, unless it may be links with weights."""
    # networkx's multi-line lists have a neighbour and its attributes in each line
    is_certain = any(len(row) > 1 and row[1].startswith(("{}", "{'")) for row in table)
    if has_separator and _may_be_vertices(table):
        is_certain |= any(len(row) > len(table[0]) for row in table)
    if is_certain or _lists_neighbours(table[1:] if _is_header(table) else table):
        raise ConfigError(f"it looks like lists of neighbours; {_A_LINK_A_LINE}")


def _lists_neighbours(table: list[list[str]]) -> bool:
    """Whether each vertex begins one line, and the lines cannot be those of the same links."""
    if all(len(row) == 2 for row in table) or len({row[0] for row in table}) < len(table):
        return False
    lists = {row[0]: set(row[1:]) for row in table}
    if len(lists) < 2 or not all(name in lists for row in table for name in row):
        return False
    if any(len(row) < 2 or weight_of(row[2:]) is None for row in table):
        return True
    if not all(vertex in lists[other] for vertex in lists for other in lists[vertex]):
        return False
    listed = {frozenset((row[0], other)) for row in table for other in row[1:]}
    return listed != {frozenset(row[:2]) for row in table}


def _may_be_vertices(table: list[list[str]]) -> bool:
    """Whether no two lines begin alike, and their weights are various names of vertices."""
    weights = {cell for row in table for cell in row[2:]}
    if len(weights) < 2 or len({row[0] for row in table}) < len(table):
        return False
    return weights <= {cell for row in table for cell in row[:2]}


def _may_be_numbered(table: list[list[str]]) -> bool:
    """Whether the first of three columns counts the rows as pandas does, and not along a ring."""
    if not all(len(row) > 2 and row[0] == str(at) for at, row in enumerate(table)):
        return False
    is_chain = all(row[1] == str(at + 1) for at, row in enumerate(table[:-1]))
    return not is_chain and all(row[2].isdecimal() for row in table)


# --- slips ---------------------------------------------------------------------------------------


def _warn_of_two_spellings(graph: nx.Graph) -> None:
    """A list of links declares no vertices, so a slip in a name makes a new one."""
    first_spellings: dict[str, str] = {}
    for name in graph:
        # a table has no comments after its cells, and 01 is another vertex than 1
        key = _spelling_key(name.partition(" # ")[0]).lstrip("#0")
        first = first_spellings.setdefault(key, name)
        if whole_number(first) != whole_number(name):
            log.warning("topology: %r and %r are two nodes; if not, spell them alike", first, name)
            return


def _spelling_key(name: str) -> str:
    return name_key(name).rstrip(".")
