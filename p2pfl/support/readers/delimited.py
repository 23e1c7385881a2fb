"""Reads CSV with any of the usual separators (RFC 4180, and what spreadsheets make of it).

The first chunk decides the separator. Later chunks of regular rows are split at once; all
others go through the `csv` module.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterator, Sequence
from itertools import repeat

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import Readable, TextReader, is_binary
from p2pfl.support.readers.columns import BREAK, EXACT, JoinedPiece
from p2pfl.support.readers.grid import (
    HEAD_ROWS,
    Expected,
    Grid,
    GridBuilder,
    filled,
    find_header,
    named,
)

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
_RARE_SEPARATORS = {" ": "spaces", ":": "colons", "~": "tildes", "^": "carets"}
"""Tried only if the others do not divide the rows, since texts and times hold these too."""

LINE_MAX = 2**24
"""Characters of a row; one cell may be a whole document."""

_HEAD_MAX = 2**22
"""Characters among which the header is looked for."""


_DECLARATION = re.compile(r'"?sep=([^\w"\n])"?[^\w\n]*\n', re.IGNORECASE)
_END = "\uffff"
"""A last line, which shows whether a quote was still open before it."""


def read_csv(file: Readable, expected: Expected, encoding: str | None = None) -> Grid:
    """Read a delimited text file that has a header.

    Args:
        file: open for binary reading.
        expected: names that help to find the header, and limits.
        encoding: overrides the guess.

    Raises:
        ConfigError: it is empty, not text, ragged, or beyond a limit.
    """
    # the csv module has one limit for the whole process, so it is only ever raised
    csv.field_size_limit(max(csv.field_size_limit(), LINE_MAX))
    reader = TextReader(file, expected.bytes_max, LINE_MAX, encoding)
    chunks = (chunk.replace(BREAK, "").replace(EXACT, "") for chunk in reader)
    separator, beginning = separator_of(_beginning(chunks), expected.names)
    records = _Records(separator, expected.row_word)
    builder = GridBuilder(records.parse(beginning, 0), expected, separator)
    _add_chunks(chunks, separator, records, builder)
    if records.is_open:
        raise records.unclosed(builder.rows_seen)
    grid = builder.finish()
    if separator != "," and len(grid.header) > 1:
        name = (SEPARATORS | _RARE_SEPARATORS).get(separator, f"'{separator}'")
        grid.notes.insert(0, f"cells are separated by {name}")
    grid.encoding = reader.encoding
    return grid


def separator_of(text: str, names: Sequence[str]) -> tuple[str, str]:
    """Return a table's separator, and its text with Excel's line "sep=;" left empty."""
    if declared := _DECLARATION.match(text):
        return declared[1], text[declared.end() - 1 :]
    return _find_separator(text, names), text


def _beginning(chunks: Iterator[str]) -> str:
    """Take chunks until they hold the rows among which the header is."""
    text = ""
    for chunk in chunks:
        text += chunk
        if text.count("\n") >= HEAD_ROWS or len(text) > _HEAD_MAX:
            break
    if is_binary(text):
        raise ConfigError("it is not text; save it as CSV")
    return text


def _find_separator(text: str, names: Sequence[str]) -> str:
    lines = text.split("\n", HEAD_ROWS)[:HEAD_ROWS]
    fits = {separator: _fit(lines, separator, names) for separator in SEPARATORS}
    if not any(divides for _, divides, *_ in fits.values()):
        fits |= {separator: _fit(lines, separator, names) for separator in _RARE_SEPARATORS}
    return max(fits, key=fits.__getitem__)


def _fit(lines: Sequence[str], separator: str, names: Sequence[str]) -> tuple[int, bool, int, int]:
    """Rate a separator: names found, whether it divides the header, rows that fit, and width."""
    try:
        rows = list(csv.reader(lines, delimiter=separator, skipinitialspace=True))
    except csv.Error:
        rows = [line.split(separator) for line in lines]
    at = find_header(rows, names)
    if at is None:
        return 0, False, 0, 0
    header = rows[at]
    fitting = sum(len(row) == len(header) for row in rows[at:])
    return named(header, names), filled(header) > 1, fitting, len(header)


def _add_chunks(
    chunks: Iterator[str], separator: str, records: _Records, builder: GridBuilder
) -> None:
    """Add each chunk in the fastest way that its rows allow."""
    is_splittable = separator != " " and builder.width > 1 and separator.isascii()
    for chunk in chunks:
        may_split = is_splittable and not records.is_open
        pieces = _split_columns(chunk, separator, builder.width) if may_split else None
        if pieces is None or not builder.add_pieces(pieces):
            builder.add_rows(records.parse(chunk, builder.rows_seen))


def _split_columns(chunk: str, separator: str, width: int) -> list[JoinedPiece] | None:
    """Split a chunk if it has no quote, no empty row and no row of another width."""
    if '"' in chunk:
        return None
    lines = chunk[:-1].split("\n")
    if set(map(str.count, lines, repeat(separator))) != {width - 1}:
        return None
    if not all(map(str.strip, lines, repeat(f"{separator} \t\xa0"))):
        return None
    text = separator.join(lines)
    cells = text.split(separator)
    if " " in text and f"{separator} " in text:
        cells = [cell.lstrip(" ") for cell in cells]
    return [JoinedPiece.of(cells[index::width]) for index in range(width)]


class _Records:
    """Parses chunk after chunk; a quoted cell may go on in the next one."""

    def __init__(self, separator: str, row_word: str) -> None:
        self._separator = separator
        self._row_word = row_word
        self._unfinished: list[str] = []

    @property
    def is_open(self) -> bool:
        return bool(self._unfinished)

    def parse(self, chunk: str, rows_before: int) -> list[list[str]]:
        lines = [*self._unfinished, *(f"{line}\n" for line in chunk[:-1].split("\n"))]
        if self.is_open and '"' not in chunk.replace('""', ""):
            return self._keep_open(lines, [], rows_before)  # parsing it again would be quadratic
        if self._separator == " ":
            lines = [f"{line.strip()}\n" for line in lines]
        reader = csv.reader([*lines, _END], delimiter=self._separator, skipinitialspace=True)
        rows: list[list[str]] = []
        spans: dict[int, list[str]] = {}
        done = 0
        try:
            for row in reader:
                if reader.line_num > len(lines):
                    break
                if reader.line_num > done + 1:
                    spans[len(rows)] = lines[done : reader.line_num]
                rows.append(row)
                done = reader.line_num
        except csv.Error:
            raise self._too_long(rows_before + len(rows)) from None
        values = _short_cells(rows) if spans else set()
        for at, spanned in spans.items():
            if self._ends_within_cell(spanned) or self._holds_rows(rows[at], spanned, values):
                raise self.unclosed(rows_before + at)
        return self._keep_open(lines[done:], rows, rows_before)

    def unclosed(self, rows_before: int) -> ConfigError:
        return ConfigError(
            f"{self._row_word} {rows_before + 1} opens a double quote that it does not close; "
            "close it or take it out"
        )

    def _keep_open(
        self, lines: list[str], rows: list[list[str]], rows_before: int
    ) -> list[list[str]]:
        self._unfinished = lines
        if sum(map(len, lines)) > LINE_MAX:
            raise self._too_long(rows_before + len(rows))
        return rows

    def _too_long(self, rows_before: int) -> ConfigError:
        return ConfigError(
            f"{self._row_word} {rows_before + 1} has more than {LINE_MAX:,} characters, or opens a "
            "double quote that is never closed"
        )

    def _ends_within_cell(self, lines: Sequence[str]) -> bool:
        """Whether text follows the quote that ends a cell of several lines, as in `24" screen`.

        No program writes that, so two stray quotes have taken the rows between them.
        """
        separator = re.escape(self._separator)
        blanks = "[ ]*+" if self._separator != " " else ""
        cells = re.finditer(
            rf'{blanks}(?:"((?:[^"]++|"")*+)")?([^{separator}\n]*+)[{separator}\n]', "".join(lines)
        )
        return any("\n" in (cell[1] or "") and cell[2].strip() for cell in cells)

    def _holds_rows(
        self, row: Sequence[str], lines: Sequence[str], values: Collection[tuple[int, str]]
    ) -> bool:
        """Whether a cell has swallowed rows: each of its line breaks comes with a row's cells.

        The commas of prose have a blank after them; they count only if those of its row have too.
        In a narrow table a sentence may well have so few, so the cells must look like others too.
        """
        if len(row) < 2 or self._separator == " ":
            return False
        spaced = f"{self._separator} "
        in_cells = sum(cell.count(spaced) for cell in row)
        is_spaced = sum(line.count(spaced) for line in lines) > in_cells
        for at, cell in enumerate(row):
            breaks = len(re.findall(r"\n+", cell))
            if not breaks or cell.count(self._separator) != breaks * (len(row) - 1):
                continue
            if len(row) < 4:
                if self._look_like_rows(lines, at, len(row), values, spaced if is_spaced else None):
                    return True
            elif is_spaced or 2 * cell.count(spaced) < cell.count(self._separator):
                return True
        return False

    def _look_like_rows(
        self,
        lines: Sequence[str],
        at: int,
        width: int,
        values: Collection[tuple[int, str]],
        spaced: str | None,
    ) -> bool:
        """Whether the lines have a row's cells, with a known value beside the one at `at`."""
        rows = [line.split(spaced or self._separator) for line in lines if line.strip()]
        if len(rows) < 2 or any(len(row) != width for row in rows):
            return False
        fitting = sum(
            any((n, _shape(cell)) in values for n, cell in enumerate(row) if n != at)
            for row in rows
        )
        return fitting == len(rows) or fitting > max(2, len(rows) / 2)


def _short_cells(rows: Sequence[Sequence[str]]) -> set[tuple[int, str]]:
    """The column and the `_shape` of the labels, numbers and ids in a narrow table."""
    narrow = (row for row in rows if len(row) < 4)
    return {
        (at, _shape(cell)) for row in narrow for at, cell in enumerate(row) if 0 < len(cell) < 99
    }


def _shape(cell: str) -> str:
    """A cell with a zero for each digit, so that an id equals the others of its column."""
    return re.sub(r"\d", "0", cell.rstrip())
