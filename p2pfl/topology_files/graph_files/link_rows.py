"""Splits a text with a link in each line into rows of cells.

The content decides whether blanks or a separator divide a line. The file's ending counts only
where a line has two readings. In a table, a separator goes before blanks, a colon may be one, and
`#general,a` is a link and no comment.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from io import BytesIO
from itertools import chain, islice
from typing import NamedTuple

from p2pfl.errors import ConfigError
from p2pfl.support.decoding import decode_text
from p2pfl.support.files import FILE_BYTES
from p2pfl.support.readers.delimited import SEPARATORS, read_csv, separator_of
from p2pfl.support.readers.grid import HEAD_ROWS, Expected, name_key
from p2pfl.support.readers.numbers import parse_number
from p2pfl.topology_files.graph_files.vertices import plain

_ENDS = (("source", "target"), ("from", "to"), ("src", "dst"))
"""What headers call the two ends of a link."""
_EXPECTED = Expected(
    names=tuple(chain(*_ENDS)),
    rows_max=FILE_BYTES,
    columns_max=2**14,
    cells_max=FILE_BYTES,
    bytes_max=4 * FILE_BYTES,  # a file in another encoding grows as UTF-8
    row_word="line",
    allows_short_rows=True,
    keeps_doubtful_rows=True,  # a vertex may be called "Total"
)
_LINE = re.compile(r"^.*$", re.MULTILINE)
_MARKED_LINE = re.compile(r'^ *"?[#%].*$', re.MULTILINE)
_BRACKETS = re.compile(r"\([^()\n]*\)|\{[^{}\n]*\}")
_INDEXED = re.compile(r"\t.*\n\S")
"""pandas begins its header with an empty cell, and each row with a number."""
_ANY_SEPARATOR = ",;|\t: "
_FIELD = re.compile(r'"([^"]*)"|(\{.*\}|\([^(),]*(?:, [^(),]*)+\)(?!\S))|([#%].*)|(\S+)')
"""Between blanks: a name in quotes, networkx's attributes or tuple, a comment, or a word."""
_TABLE_FIELD = re.compile(_FIELD.pattern.replace("([#%].*)", r"([#%](?![^\s#%]).*)"))
"""The same, but a word such as `#general` is a name."""
_MARKED_NAME = re.compile(r"[#%][^\s#%]")
_QUOTED_WORD = re.compile(r'^"[^"\n]*" +[^\s,;|:#%]', re.MULTILINE)
"""A line that begins with a name in quotes, which only blanks divide from the next cell."""
_WEIGHT = re.compile(r"""["']weight["']: *(?:[\w.]+\()?([^,})]*)""")


class Row(NamedTuple):
    """A line that has content, with its number and its cells."""

    number: int
    cells: list[str]


class Rows(NamedTuple):
    """The rows of a file, which are split while they are read.

    Attributes:
        header: the names of the columns as `name_key` spells them, if they include a link's ends.
        body: the other rows.
        has_separator: cells may hold blanks, so a cell too many is no part of a name.
    """

    header: list[str] | None
    body: Iterator[Row]
    has_separator: bool


def split_rows(content: bytes, *, is_table: bool) -> Rows:
    """Find the header and the rows of a file; `is_table` if its ending says so.

    Raises:
        ConfigError: it is no text, or its quotes do not match; reading the rows may raise it too.
    """
    text = decode_text(content)
    head = _head_at_blanks(text, is_table=is_table)
    is_indexed = _begins_with_header(head) and _INDEXED.match(text)
    has_blanks = _are_links(head, has_quoted_word=bool(_QUOTED_WORD.search(text, 0, 4096)))
    if has_blanks and not (is_table or is_indexed):
        return _split_words(text, is_table=is_table)
    table = _without_comments(text, _ANY_SEPARATOR if is_table else "")
    separator, rest = separator_of(table, _EXPECTED.names)
    if rest == table:  # it is not declared, and one within brackets divides nothing
        beginning = "\n".join(table.split("\n", HEAD_ROWS)[:HEAD_ROWS])
        separator = separator_of(_BRACKETS.sub("x", beginning), _EXPECTED.names)[0]
    elif separator == " ":
        return _split_words(rest, is_table=is_table)
    is_usual = separator in SEPARATORS or (is_table and separator != " " and not has_blanks)
    if not is_usual or separator not in rest:
        return _split_words(text, is_table=is_table)
    table = _without_comments(text, separator if is_table else "")
    rows = _split_at(separator, separator_of(table, _EXPECTED.names)[1])
    first_rows = list(islice(rows, HEAD_ROWS))
    if any(end_columns(row.cells) for row in first_rows):
        return _split_with_header(table)
    return Rows(None, chain(first_rows, rows), has_separator=True)


def end_columns(header: Sequence[str]) -> tuple[int, int] | None:
    """Return the places of a link's ends among the names of columns; None if they lack one."""
    keys = [name_key(name) for name in header]
    return next(((keys.index(a), keys.index(b)) for a, b in _ENDS if a in keys and b in keys), None)


def weight_of(attributes: Sequence[str]) -> float | None:
    """Return the weight among the cells after a link's ends; None if they are no attributes."""
    if not attributes or attributes[0].startswith(("#", "%")):
        return 1.0
    if attributes[0].startswith("{"):
        found = _WEIGHT.search(",".join(attributes))
        return (parse_number(found[1]) or 0.0) if found else 1.0
    numbers = [parse_number(one) for one in attributes if one]
    return None if None in numbers else [*numbers, 1.0][0]


def _begins_with_header(rows: Sequence[Sequence[str]]) -> bool:
    return bool(rows) and end_columns(rows[0]) is not None


# --- divided by blanks ---------------------------------------------------------------------------


def _are_links(head: Sequence[Sequence[str]], *, has_quoted_word: bool) -> bool:
    """Whether rows that were split at blanks are links, and not "Site 1;Site 2" cut in three."""
    is_plain = has_quoted_word or (bool(head) and end_columns(head[0][:2]) is not None)
    if _begins_with_header(head):
        head = head[1:]
    if not head or any(len(row) < 2 or weight_of(row[2:]) is None for row in head):
        return False
    if any(re.search(r',(?! )|:"', name) for row in head for name in row[:2]):
        return False
    return is_plain or not any(
        all(a.count(mark) != b.count(mark) or a.endswith(mark) for a, b, *_ in head)
        for mark in ";|:"
    )


def _split_at_blanks(text: str, *, is_table: bool) -> Iterator[Row]:
    """In a table, `#general` is a name if that makes its line a link or as wide as the last one."""
    width = 0
    for number, line in enumerate(_LINE.finditer(text), 1):
        cells = _fields(line[0], _FIELD)
        if is_table and len(cells) < max(width, 2) and _MARKED_NAME.search(line[0]):
            names = _fields(line[0], _TABLE_FIELD)
            fits = len(names) > 1 and (len(names) == width or weight_of(names[2:]) is not None)
            if fits and end_columns([names[0].lstrip("#%"), *names[1:]]) is None:
                cells = names
        if cells:
            width = len(cells)
            yield Row(number, cells)


def _fields(line: str, field: re.Pattern[str]) -> list[str]:
    """Split a line at its tabs, or else at its spaces, and drop its comment."""
    if "\t" in line.strip():
        line = " ".join(map(_as_one_field, line.split("\t")))
    found = field.finditer(line)
    return [plain(one[1] or one[2] or one[4] or "") for one in found if not one[3]]


def _as_one_field(cell: str) -> str:
    cell = cell.strip()
    return f'"{cell}"' if cell and cell[0] not in '"{#%' else cell


def _head_at_blanks(text: str, *, is_table: bool) -> list[list[str]]:
    return [row.cells for row in islice(_split_at_blanks(text, is_table=is_table), HEAD_ROWS)]


def _split_words(text: str, *, is_table: bool) -> Rows:
    rows, head = _split_at_blanks(text, is_table=is_table), _head_at_blanks(text, is_table=is_table)
    at = _header_place(head)
    if at is None:
        return Rows(None, rows, has_separator=False)
    header = [name_key(name) for name in head[at]]
    below = head[at + 1 :]
    # pandas leaves the header's first cell empty above its row numbers, which blanks cannot show
    is_indented = re.search(rf"^ +{re.escape(head[at][0])}\b", text[:4096], re.MULTILINE)
    are_numbered = [row[0] for row in below] == [str(number) for number in range(len(below))]
    if is_indented and are_numbered and all(len(row) == len(header) + 1 for row in below):
        header.insert(0, "")
    return Rows(header, islice(rows, at + 1, None), has_separator=False)


def _header_place(head: Sequence[Sequence[str]]) -> int | None:
    """Find the header, which titles may precede; "source target" amid links is one of them."""
    for at, row in enumerate(head):
        columns = end_columns(row)
        if columns is not None:
            others = {name for other in head if other != row for name in other[:2]}
            is_link = (at, columns) != (0, (0, 1)) and any(
                row[column] in others for column in columns
            )
            return None if is_link else at
    return None


# --- divided by a separator ----------------------------------------------------------------------


def _without_comments(text: str, separators: str) -> str:
    """Blank the lines that begin with # or %, but for numpy's header and for links.

    A link has one of the `separators` after a name such as `#general`.
    """
    return _MARKED_LINE.sub(lambda line: _unless_comment(line[0], separators), text)


def _unless_comment(line: str, separators: str) -> str:
    if end_columns(re.split(r"[,;|\t:]", line.replace('"', "").lstrip(" #%"))) is not None:
        return re.sub(r"^ *[#%] *(?=\w)", "# ", line)  # which `name_key` leaves out
    cells = line.replace('"', "").strip(f" {separators}")
    is_link = _MARKED_NAME.match(cells) and any(one in cells for one in separators)
    return line if is_link else ""


def _split_with_header(table: str) -> Rows:
    """Such a table may have titles and any columns, so it needs the reader of tables."""
    grid = read_csv(BytesIO(table.encode()), _EXPECTED)
    cells = ([plain(cell) for cell in row] for row in zip(*grid.columns, strict=True))
    body = map(Row, grid.row_numbers.tolist(), cells, strict=False)
    return Rows([name_key(name) for name in grid.header], body, has_separator=True)


def _split_at(separator: str, text: str) -> Iterator[Row]:
    lines = (f"{line[0]}\n" for line in _LINE.finditer(text))
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True)
    number = 1
    try:
        for cells in reader:
            if any("\n" in cell and separator in cell for cell in cells[:2]):
                raise csv.Error
            if any(names := [plain(cell) for cell in cells]):
                while not names[-1]:
                    names.pop()
                yield Row(number, names)
            number = reader.line_num + 1
    except csv.Error:
        raise ConfigError(
            f"line {number} opens a double quote that it does not close; close it or take it out"
        ) from None
