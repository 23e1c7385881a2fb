"""Reads the CSV traces of a scenario: when nodes come and go, and how long their steps take.

Columns other than the expected ones are ignored. An error names the file, the line, the value and
what is allowed.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.scenario.spec.matching import Match, match_numbers
from p2pfl.scenario.spec.selectors import NameIndex, is_reserved, name_hint
from p2pfl.support.files import FILE_BYTES, open_bounded
from p2pfl.support.readers.columns import RawColumn
from p2pfl.support.readers.delimited import read_csv
from p2pfl.support.readers.grid import Expected, Grid, name_key, quoted
from p2pfl.support.readers.numbers import decide_mark, parse_number, parse_numbers, proven_marks

log = logging.getLogger(__name__)

CHANGES_MAX = 2**24
"""Lines of a trace, where a range counts once for each of its nodes."""

Floats = NDArray[np.float64]

_NODES = re.compile(r"n?(\d+)(?:[.,]0)?(?: ?[-–] ?n?(\d+))?\.?")
_UNIX_S, _UNIX_MS = 1e9, 1e11
"""No run lasts as long as the first, so later times are dates; the second is in the year 5138."""
_STATES = {"false": 0.0, "true": 1.0}


class Changes(NamedTuple):
    """A churn trace, sorted by node and then by time; all arrays are (changes,).

    `origin` is the Unix time from which `at` counts, or 0 if the file counts from the run's start.
    `note` says how numbers were read that could mean two nodes.
    """

    node: NDArray[np.intp]
    at: Floats
    is_up: NDArray[np.bool_]
    origin: float
    note: str = ""


def read_changes(path: str, nodes: int, labels: Mapping[str, int] | None = None) -> Changes:
    """Read a churn trace, with the columns node, at and up.

    Raises:
        ConfigError: the file is unreadable or empty, or a line is invalid.
    """
    trace = _Trace(path, ("node", "at", "up"))
    at = trace.numbers("at", lambda values: values >= 0, "0 or more seconds")
    origin = float(at.min()) if at.min() >= _UNIX_S else 0.0
    if origin >= _UNIX_MS:
        raise ConfigError(f"{path}: 'at' begins at {origin:.0f}, which is no time in seconds")
    at = at - origin
    up = trace.states("up")
    index = NameIndex.of(labels)
    lines, indices = trace.nodes(nodes, index)
    order = np.lexsort((at[lines], indices))
    note = trace.numbered(nodes, index).note
    return Changes(indices[order], at[lines][order], up[lines][order] == 1, origin, note)


def read_step_times(
    path: str, nodes: int, labels: Mapping[str, int] | None = None
) -> tuple[NDArray[np.intp] | None, Floats]:
    """Read a compute trace, with the column step_s and optionally node.

    Returns:
        The index of each time's node, None if the file names no node; and the times.

    Raises:
        ConfigError: the file is unreadable or empty, or a line is invalid.
    """
    trace = _Trace(path, ("step_s",))
    seconds = trace.numbers("step_s", lambda values: values > 0, "more than 0 seconds")
    named = [bool(cell.strip()) for cell in trace.columns.get("node", ())]
    if not any(named):
        trace.warn_of_unused_names(NameIndex.of(labels))
        return None, seconds
    if not all(named):
        where = trace.where(named.index(False))
        raise ConfigError(f"{where}: some lines name a node and some do not")
    lines, indices = trace.nodes(nodes, NameIndex.of(labels))
    return indices, seconds[lines]


def note_on_step_times(path: str, nodes: int, labels: NameIndex) -> str:
    """As `Changes.note`, of a compute trace; raises as `read_step_times`."""
    trace = _Trace(path, ("step_s",))
    return trace.numbered(nodes, labels).note if "node" in trace.columns else ""


class _Trace:
    """The columns of a trace, converted one by one."""

    def __init__(self, path: str, required: tuple[str, ...]) -> None:
        self._path = path
        names = ("node", *required)
        self._grid = _read_grid(path, names)
        keys = [name_key(name) for name in self._grid.header]
        self.columns: dict[str, RawColumn] = dict(zip(keys, self._grid.columns, strict=True))
        for name in names:
            if keys.count(name) > 1:
                raise ConfigError(f"{path}: two columns are called '{name}'; rename one")
            if name in required and name not in keys:
                header = ", ".join(map(quoted, self._grid.header[:10]))
                raise ConfigError(f"{self.where(0)}: '{name}' is missing; the header has {header}")
        for note in self._grid.notes:
            log.info("%s: %s", path, note)

    def where(self, row: int) -> str:
        return f"{self._path}, line {self._grid.row_numbers[row]}"

    def numbers(
        self, name: str, is_valid: Callable[[Floats], NDArray[np.bool_]], expected: str
    ) -> Floats:
        column = self.columns[name]
        marks = proven_marks(column)
        mark = decide_mark(column, marks, marks, self._grid.separator)
        if isinstance(mark, int):
            raise ConfigError(
                f"{self.where(mark)}: '{name}' is {quoted(column[mark])}, whose mark may separate "
                "decimals or thousands; add a 0 to the decimals, or take the mark out"
            )
        values = parse_numbers(column, mark).values
        self._check(name, is_valid(values), expected)
        return values

    def states(self, name: str) -> Floats:
        cells, codes = self.columns[name].distinct()
        states = [_STATES.get(cell.strip().casefold(), parse_number(cell)) for cell in cells]
        values = np.array(states, np.float64)[codes]
        self._check(name, (values == 0) | (values == 1), "0 or 1")
        return values

    def numbered(self, count: int, labels: NameIndex) -> Match[str]:
        """Match the cells that look like a node's number to the topology's names."""
        numbers = {}
        for cell in map(str.strip, self.columns["node"].distinct()[0]):
            # n3 is the third node, unless the topology has its own n0, n1, ...
            is_ours = is_reserved(cell) and "n0" not in labels.counted
            if _NODES.fullmatch(cell.casefold()) and not is_ours:
                span = _numbered_span(cell, count)
                numbers[cell] = None if span is None else span[0]
        return match_numbers(numbers, labels)

    def nodes(self, count: int, labels: NameIndex) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """Return a row and a node's index for each node of each row."""
        column = self.columns["node"]
        cells, codes = column.distinct()
        spans = []
        drawn = self.numbered(count, labels).nodes
        for cell in cells:
            try:
                index = drawn.get(cell.strip())
                spans.append(_span(cell, count, labels) if index is None else (index, 1))
            except ConfigError as error:
                raise ConfigError(f"{self.where(column.index(cell))}: {error}") from None
        firsts, sizes = np.array(spans, np.intp)[codes].T
        if sizes.sum() > CHANGES_MAX:
            raise ConfigError(
                f"{self._path}: its ranges come to {sizes.sum():,} lines, the limit is "
                f"{CHANGES_MAX:,}"
            )
        rows = np.repeat(np.arange(len(sizes)), sizes)
        within = np.arange(len(rows)) - (np.cumsum(sizes) - sizes)[rows]
        return rows, firsts[rows] + within

    def warn_of_unused_names(self, labels: NameIndex) -> None:
        def is_name(cell: str) -> bool:
            return bool(re.fullmatch(r"[nN]\d+", cell)) or labels.find_name(cell) is not None

        for name, column in zip(self._grid.header, self._grid.columns, strict=True):
            if name_key(name) != "step_s" and all(is_name(cell.strip()) for cell in column):
                log.warning(
                    "%s: column %s is ignored; call it 'node' to give these nodes their times",
                    self._path,
                    quoted(name),
                )

    def _check(self, name: str, is_valid: NDArray[np.bool_], expected: str) -> None:
        """Raise an error for the first row that is not valid."""
        if not is_valid.all():
            row = int(np.argmin(is_valid))
            cell = self.columns[name][row].strip()
            what = quoted(cell) if cell else "missing"
            raise ConfigError(f"{self.where(row)}: '{name}' is {what}, expected {expected}")


def _read_grid(path: str, names: tuple[str, ...]) -> Grid:
    expected = Expected(
        names=names,
        rows_max=CHANGES_MAX,
        columns_max=2**14,
        cells_max=FILE_BYTES,
        bytes_max=FILE_BYTES,
        row_word="line",
        allows_short_rows=True,
    )
    try:
        with open_bounded(Path(path)) as file:
            grid = read_csv(file, expected)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
    except ValueError as error:
        # the reader's, or a path that no file can have
        raise ConfigError(f"{path}: {error}") from None
    if not len(grid.row_numbers):
        raise ConfigError(f"{path}: has no data rows")
    return grid


def _span(cell: str, nodes: int, labels: NameIndex) -> tuple[int, int]:
    """Return the first index and the number of the nodes that `n3`, `3`, `n1-n3` or `all` name."""
    text = cell.strip().casefold()
    if not text:
        raise ConfigError("'node' is missing")
    index = labels.find_name(cell.strip())
    if text == "all" and cell.strip() not in labels:
        return 0, nodes
    if (span := _numbered_span(text, nodes)) is not None:
        return span
    if index is not None:
        return index, 1
    if _NODES.fullmatch(text):
        raise ConfigError(f"node {quoted(text)} is not within n1 .. n{nodes}")
    raise ConfigError(f"node {quoted(cell)} names no node, {name_hint(cell.strip(), labels)}")


def _numbered_span(text: str, nodes: int) -> tuple[int, int] | None:
    found = _NODES.fullmatch(text.casefold()) if len(text) < 40 else None
    if found is None:
        return None
    first = int(found[1])
    last = int(found[2] or first)
    return (first - 1, last - first + 1) if 1 <= first <= last <= nodes else None
