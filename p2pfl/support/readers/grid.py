"""Finds the header and the data among the rows of a CSV file or a worksheet.

Titles above the header, a row of units below it, empty rows, repeated headers, totals and
footnotes are not data. Whatever is skipped, other than empty rows, gets a note.
"""

from __future__ import annotations

import re
import unicodedata
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import median_high

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.support.readers.columns import JoinedPiece, RawColumn, TextColumn
from p2pfl.support.readers.numbers import parse_number

type Row = Sequence[str]

HEAD_ROWS = 100
"""The header is one of the first so many rows."""

_NAME_MAX = 10_000
"""A longer cell is a document, and slow to compare with the name of a column."""

_WORD_BREAKS = re.compile(r"[\s_-]+")
_TOTAL = re.compile(
    r"(grand )?(totals?|sum|summe|gesamt(summe|ergebnis)?|totale|totaal|suma|average|mean|合計|合计"
    r"|итого):?",
    re.IGNORECASE,
)
_FOOTNOTE = re.compile(r"[*#©]|(sources?|notes?|quelle|exported|generated|created)\b", re.I)
_UNIT = re.compile(r"[(\[].*[)\]]|[^\d?]*[^\W\d_][^\d?]*[23²³]?|[%$€£°]")
_NO_UNITS = {"na", "n/a", "nan", "null", "none", "#n/a", "unknown", "missing"}


def name_key(name: str) -> str:
    """The form in which column names are compared: `Blood Pressure` is `blood_pressure`."""
    plain = unicodedata.normalize("NFKC", name).strip().casefold()
    return _WORD_BREAKS.sub("_", plain.removeprefix("# "))  # numpy writes that before a header


def quoted(cell: str) -> str:
    """A cell as messages show it: in quotes, on one line, and cut if it is long."""
    text = " ".join(cell.split())
    return f"'{text}'" if len(text) <= 40 else f"'{text[:37]}...'"


@dataclass(frozen=True, kw_only=True)
class Expected:
    """What the caller knows about a file, and how large it may be.

    Attributes:
        names: of columns that the header probably has.
        rows_max, columns_max, cells_max, bytes_max: larger files are refused.
        row_word: what messages call a row.
        allows_short_rows: cells that a row lacks at its end are empty, and no error.
        keeps_doubtful_rows: rows that look like units or totals stay, for the caller to decide; the
            gaps of a single column stay too, and other empty rows get a note.
    """

    names: tuple[str, ...] = ()
    rows_max: int
    columns_max: int
    cells_max: int
    bytes_max: int
    row_word: str = "row"
    allows_short_rows: bool = False
    keeps_doubtful_rows: bool = False

    def check_size(self, rows: int, columns: int) -> None:
        """Check the size of a table, or of as much of it as was read.

        Raises:
            ConfigError: it is beyond a limit.
        """
        if columns > self.columns_max:
            raise ConfigError(
                f"it has {columns:,} columns, the limit is {self.columns_max:,}; "
                "save it with fewer columns"
            )
        if rows > self.rows_max:
            raise ConfigError(
                f"it has more than {self.rows_max:,} {self.row_word}s, which is the limit; "
                "save a part of it"
            )
        if rows * columns > self.cells_max:
            raise ConfigError(
                f"it has more than {self.cells_max:,} cells, which is the limit; "
                f"save fewer {self.row_word}s or columns"
            )


@dataclass
class Grid:
    """Named columns of cells that are not yet typed.

    Attributes:
        header: the names, without blanks around them; a name may be empty or repeated.
        columns: one for each name, all of one length.
        row_numbers: (rows,) where each row stands in the source, counted from 1.
        separator: of a text file.
        notes: sentences on how the source was read.
        encoding: of a text file that is not plain ASCII.
        warnings: sentences on what the user should look at.
        may_have_units, doubtful_last_rows: what `Expected.keeps_doubtful_rows` has kept, as the
            first row and at the end.
        categories: the places of the columns that the source stores as categories.
        of_groups: the places of the columns that only say which rows belong together.
        sides: see `Table.sides`; by the number of a row, less one.
        files: of a folder, the path of each row's file.
        layout: see `Table.layout`.
    """

    header: list[str]
    columns: list[RawColumn]
    row_numbers: NDArray[np.int64]
    separator: str | None = None
    notes: list[str] = field(default_factory=list)
    encoding: str | None = None
    warnings: list[str] = field(default_factory=list)
    may_have_units: bool = False
    doubtful_last_rows: int = 0
    categories: frozenset[int] = frozenset()
    of_groups: frozenset[int] = frozenset()
    sides: NDArray[np.int8] | None = None
    files: RawColumn | None = None
    layout: str = ""

    def keep(self, is_kept: NDArray[np.bool_]) -> None:
        """Drop all rows but those of the (rows,) mask."""
        for index, column in enumerate(self.columns):
            self.columns[index] = column.select(is_kept)
        self.row_numbers = self.row_numbers[is_kept]
        if self.files is not None:
            self.files = self.files.select(is_kept)


def units_note(row: str) -> str:
    """Say that a row, such as "row 2", was taken for units."""
    return f"{row} was skipped: it holds units"


def footer_note(row: str) -> str:
    """Say that the rows from this one on were taken for totals or notes."""
    return f"the totals or notes from {row} on were skipped"


def filled(row: Row) -> int:
    """Count the cells of a row that are not blank."""
    return sum(1 for cell in row if cell.strip())


def named(row: Row, names: Iterable[str]) -> int:
    """Count the names that a row holds."""
    short = (cell for cell in row if len(cell) <= _NAME_MAX)
    return len(set(map(name_key, names)) & set(map(name_key, short)))


def find_header(head: Sequence[Row], names: Sequence[str]) -> int | None:
    """Return the index of the header among the first rows; None if they are all empty.

    It is the first row with the most expected names that is about as full as the rows below it.
    """
    counts = {index: count for index, row in enumerate(head) if (count := filled(row))}
    if not counts:
        return None
    matches = {index: named(head[index], names) for index in counts}
    most = max(matches.values())
    candidates = [index for index in counts if matches[index] == most]
    for index in candidates:
        below = [count for later, count in counts.items() if later > index]
        if below and counts[index] >= 0.7 * median_high(below):
            return index
    return max(candidates, key=counts.__getitem__)


class GridBuilder:
    """Collects the rows of a source into a `Grid`.

    Args:
        head: its first rows, all of which are added; `HEAD_ROWS` or more unless it has fewer.
        expected: names and limits.
        separator: of a text file.

    Attributes:
        width: the number of cells of a regular row.

    Raises:
        ConfigError: the rows are all empty, or as `add_rows`.
    """

    def __init__(self, head: Sequence[Row], expected: Expected, separator: str | None) -> None:
        at = find_header(head[:HEAD_ROWS], expected.names)
        if at is None:
            raise ConfigError("it is empty: it has no data rows, not even a header")
        self._expected = expected
        self._separator = separator
        self._header = [" ".join(cell.split()) for cell in head[at]]
        self._header_row = list(head[at])
        self._named = max(index for index, name in enumerate(self._header) if name) + 1
        expected.check_size(0, self._named)
        below = [row for row in head[at + 1 : at + 1 + HEAD_ROWS] if filled(row)]
        self._usual = Counter(map(len, below)).most_common(1)[0][0] if below else 0
        self.width = min(len(self._header), expected.columns_max)
        self._columns = [TextColumn() for _ in range(self.width)]
        self._numbers = array("q")
        self._first = at + 1
        self.rows_seen = at + 1
        """The number of the source's last row that was added."""
        self._repeats = 0
        self._comments = 0
        self._gaps = 0
        self._open_gaps = 0
        self._footnotes: list[tuple[int, Row]] = []
        self._notes: list[str] = []
        if any(map(filled, head[:at])):
            self._notes.append(f"the header is {self._row(at + 1)}; what is above it was skipped")
        has_units = at + 1 < len(head) and _is_units(head[at + 1], below[1:])
        self._keeps_units = (
            has_units and expected.keeps_doubtful_rows and len(head[at + 1]) == self.width
        )
        if has_units and not self._keeps_units:
            self.rows_seen += 1
            self._notes.append(units_note(self._row(self.rows_seen)))
        self.add_rows(head[self.rows_seen :])

    def add_rows(self, rows: Iterable[Row]) -> None:
        """Add the next rows of the source, empty ones too.

        Raises:
            ConfigError: one is ragged, or the source is beyond a limit.
        """
        kept: list[Row] = []
        for row in rows:
            self.rows_seen += 1
            if not (row and row[0].strip()) and not "".join(row).strip():
                self._open_gaps += 1
                continue
            if self._open_gaps:
                kept += self._close_gaps(self.rows_seen)
            if row == self._header_row:
                self._repeats += 1
            elif len(row) == self.width and not self._footnotes and self.width > 1:
                kept.append(row)
                self._numbers.append(self.rows_seen)
            elif (fitted := self._fitted(row)) is not None:
                kept.append(fitted)
                self._numbers.append(self.rows_seen)
        self._append(map(JoinedPiece.of, zip(*kept, strict=True)))

    def add_pieces(self, pieces: Sequence[JoinedPiece]) -> bool:
        """Add the next rows column by column, if they need no closer look.

        Args:
            pieces: one for each of `width` columns, of rows that are not empty.

        Returns:
            Whether they were added; if not, `add_rows` must take them.

        Raises:
            ConfigError: the source is beyond a limit.
        """
        may_repeat = all(p.holds(name) for p, name in zip(pieces, self._header_row, strict=False))
        if self._footnotes or self._open_gaps or may_repeat:
            return False
        rows = len(pieces[0])
        self._numbers.frombytes((self.rows_seen + 1 + np.arange(rows, dtype=np.int64)).tobytes())
        self.rows_seen += rows
        self._append(pieces)
        return True

    def finish(self) -> Grid:
        """Return the grid, without totals and footnotes at its end."""
        numbers = np.array(self._numbers, np.int64)
        header = self._header[: self.width]
        grid = Grid(header, list(self._columns), numbers, self._separator, self._notes)
        grid.may_have_units = self._keeps_units
        skipped = {
            "repetitions of the header": self._repeats,
            "comments that begin with #": self._comments,
            "empty rows": self._gaps,
        }
        grid.notes += [
            f"{what} were skipped: {count:,}" for what, count in skipped.items() if count
        ]
        rows = len(numbers)
        while rows > max(1, len(numbers) - 10) and _is_footer(self._columns, rows - 1):
            rows -= 1
        if self._expected.keeps_doubtful_rows:
            grid.doubtful_last_rows = len(numbers) - rows
            rows = len(numbers)
        footer = [*numbers[rows:].tolist(), *(number for number, _ in self._footnotes)]
        if footer:
            grid.notes.append(footer_note(self._row(footer[0])))
            grid.keep(np.arange(len(numbers)) < rows)
        return grid

    def _close_gaps(self, next_row: int) -> list[Row]:
        """Account for the empty rows before a filled one; return those that are data."""
        count = self._open_gaps
        self._open_gaps = 0
        if not self._expected.keeps_doubtful_rows:
            return []
        if self.width > 1:
            self._gaps += count
            return []
        self._expected.check_size(next_row - self._first, 1)
        self._numbers.extend(range(next_row - count, next_row))
        return [[""]] * count

    def _append(self, pieces: Iterable[JoinedPiece]) -> None:
        self._expected.check_size(self.rows_seen - self._first, 1)
        self._expected.check_size(len(self._numbers), self.width)
        for column, piece in zip(self._columns, pieces, strict=False):
            column.append(piece)

    def _fitted(self, row: Row) -> Row | None:
        """Bring an irregular row to the header's width; None if it is no data."""
        first = row[0].strip()
        if first.startswith("```"):
            return None
        if first.startswith("#") and len(row) < self._named:
            self._comments += 1
            return None
        allows_short = self._expected.allows_short_rows
        if len(row) < self._named and not allows_short and _is_remark(row):
            if len(self._footnotes) < HEAD_ROWS:
                self._footnotes.append((self.rows_seen, row))
            return None
        if self._footnotes:
            raise self._ragged(*self._footnotes[0])
        if len(row) < self._named and not allows_short:
            raise self._ragged(self.rows_seen, row)
        if len(row) > self.width:
            # one empty cell too many may be the last one, pushed out by a decimal comma
            is_harmless = allows_short or self._separator != "," or len(row) == self._usual
            if filled(row[self.width :]) or not is_harmless:
                raise self._ragged(self.rows_seen, row)
        return [*row[: self.width], *[""] * (self.width - len(row))]

    def _ragged(self, number: int, row: Row) -> ConfigError:
        counts = f"({len(row)} instead of {self._named})"
        if len(row) < self._named:
            return ConfigError(
                f"{self._row(number)} has fewer cells than the header {counts}: it ends before "
                f"column {quoted(self._header[len(row)])}; complete it or take it out"
            )
        fix = "put a cell that holds the separator in double quotes"
        if self._separator == ",":
            fix = "write decimals with a point, and put a cell that holds a comma in double quotes"
        return ConfigError(
            f"{self._row(number)} has more cells than the header {counts}: it goes on after "
            f"column {quoted(self._header[self._named - 1])}; {fix}"
        )

    def _row(self, number: int) -> str:
        return f"{self._expected.row_word} {number}"


def _is_units(row: Row, below: Sequence[Row]) -> bool:
    """Whether a row has no number, and units above the columns that hold numbers."""
    cells = [cell.strip() for cell in row]
    if not below or any(parse_number(cell) is not None for cell in cells):
        return False
    if set("".join(cells)) == {"-"}:
        return True  # dashes for "no unit", or a rule below the header
    if any(
        cell == other.strip() and any(map(str.isalpha, cell))
        for data in below
        for cell, other in zip(cells, data, strict=False)
    ):
        return False  # it shares a text with a row of data
    above_numbers = [
        cell
        for index, cell in enumerate(cells)
        if _are_numbers([other[index] for other in below[:10] if index < len(other)])
    ]
    units = [c for c in above_numbers if _UNIT.fullmatch(c) and c.casefold() not in _NO_UNITS]
    if len(units) == 1 and units[0][0] not in "([":
        # a single word may be a slip in a row of data, whose other cells are then filled
        return filled(row) == 1 and len(row) > 1
    return bool(units)


def _are_numbers(cells: Sequence[str]) -> bool:
    values = [parse_number(cell) for cell in cells if any(map(str.isalnum, cell))]
    return bool(values) and None not in values


def _is_remark(row: Row) -> bool:
    """Whether a short row is a sentence, not the beginning of a row of data."""
    text = row[0].strip()
    is_phrase = len(row) == 1 and " " in text and any(map(str.isalpha, text))
    return is_phrase or bool(_FOOTNOTE.match(text) or _TOTAL.fullmatch(text))


def _is_footer(columns: Sequence[TextColumn], row: int) -> bool:
    """Whether a row at the end holds totals or a footnote."""
    cells = [(column, text) for column in columns if (text := column[row].strip())]
    if len(columns) > 1 and len(cells) == 1 and _FOOTNOTE.match(cells[0][1]):
        return True
    words = [(column, text) for column, text in cells if parse_number(text) is None]
    if len(words) != 1 or not _TOTAL.fullmatch(words[0][1]):
        return False
    column = words[0][0]
    return column.count(column[row]) == 1  # else it is a level, such as "average"
