"""Reads numbers in the spellings of spreadsheets: 1,234.5 and 1.234,5 and (1 234,50 €).

Most cells have one reading whatever the decimal mark is. Only 1.234 and 1,234 have two, and for
them the other cells of the column, then those of the file, must show which is meant.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.support.readers.columns import BREAK, EXACT, JoinedPiece, NumberColumn, RawColumn

type Mark = Literal[".", ","]

LARGEST = 1e100
"""Sums of squares of larger numbers could overflow."""

_OTHER: dict[Mark, Mark] = {".": ",", ",": "."}
_LOOKALIKES = str.maketrans("−–‐’", "---'", "\u200b\u200e\u200f$€£¥₹₩₽")
_PLAIN = re.compile(r"-?[0-9]{1,20}(?:\.[0-9]{1,20})?")
_AMBIGUOUS = re.compile(rf"(?<![\d.,])[1-9]\d{{0,2}}[.,]\d{{3}}(?![\d.,eE{EXACT}])")


def _spelling(mark: Mark) -> re.Pattern[str]:
    group = f"[{_OTHER[mark]} ']"
    western = rf"[1-9]\d{{0,2}}(?:{group}\d{{3}})+"
    indian = rf"[1-9]\d?(?:{group}\d\d)+{group}\d{{3}}"
    return re.compile(
        rf"(?P<whole>{western}|{indian}|\d+|(?=[{mark}]\d))"
        rf"(?:[{mark}](?P<fraction>\d*))?(?P<exponent>[eE][-+]?\d+)?",
        re.ASCII,
    )


def _proof(mark: Mark) -> re.Pattern[str]:
    """Match a mark that cannot separate thousands."""
    return re.compile(
        rf"""[{mark}] (?:
            (?:\d{{1,2}}|\d{{4,}}) (?![\d.,{EXACT}])    # 1.5, 1.2345
          | (?: (?<!\d.)                                # .123
              | (?<=(?<!\d)0.)                          # 0.123
              | (?<=\d{{4}}.)                           # 1234.567
              | (?<=\d[^\d{mark}\x00]\d{{3}}.)          # 1,234.567
            ) \d{{3}} (?![\d.,{EXACT}])
        )""",
        re.VERBOSE,
    )


def _misplaced(group: Mark) -> re.Pattern[str]:
    """Match a mark that does not separate thousands."""
    return re.compile(
        rf"[{group}](?:(?!\d{{3}}(?![\deE{EXACT}]))|(?<!\d.)|(?<=(?<!\d)0.)|(?<=\d{{4}}.))"
        rf"|[{_OTHER[group]}]\d*+[{group}]"
    )


_SPELLINGS = {mark: _spelling(mark) for mark in _OTHER}
_PROOFS = {mark: _proof(mark) for mark in _OTHER}
_MISPLACED = {mark: _misplaced(mark) for mark in _OTHER}
_MILLIONS = {mark: re.compile(rf"[{mark}]\d{{2,3}}[{mark}]\d{{3}}(?!\d)") for mark in _OTHER}


def parse_number(cell: str, mark: Mark = ".") -> float | None:
    """Read one cell; None if it is no number, or beyond `LARGEST`.

    Args:
        cell: may have a currency sign, a percent sign (5% is 0.05), or the minus of accountants.
        mark: the decimal mark of a cell that has two readings.
    """
    if mark == "." and _PLAIN.fullmatch(cell):
        return float(cell)
    if cell.endswith(EXACT):
        mark = "."
    text = unicodedata.normalize("NFKC", cell).translate(_LOOKALIKES).strip()
    is_percent = text.endswith("%")
    sign, text = _signed(text.removesuffix("%").rstrip())
    found = _SPELLINGS[mark].fullmatch(text) or _SPELLINGS[_OTHER[mark]].fullmatch(text)
    if found is None:
        return None
    whole = "".join(filter(str.isdigit, found["whole"]))
    value = float(f"{sign}{whole}.{found['fraction'] or 0}{found['exponent'] or ''}")
    if abs(value) > LARGEST:
        return None
    return value / 100 if is_percent else value


def _signed(text: str) -> tuple[str, str]:
    if text.startswith("(") and text.endswith(")"):
        return "-", text[1:-1].strip()
    if text.startswith(("-", "+")):
        return text[0], text[1:].lstrip()
    if text.endswith("-"):
        return "-", text[:-1].rstrip()
    return "", text


def proven_marks(column: RawColumn) -> set[Mark]:
    """Return the decimal marks that cells of a numeric column show beyond doubt."""
    found: set[Mark] = set()
    if isinstance(column, NumberColumn):
        return found
    for piece in column.pieces():
        for mark in _OTHER.keys() - found:
            if piece.holds(mark):
                text = piece.text()
                if _PROOFS[mark].search(text):
                    found.add(mark)
                elif _MILLIONS[mark].search(text):
                    found.add(_OTHER[mark])
    return found


def first_ambiguous(column: RawColumn, marks: str = ".,") -> int | None:
    """Return the row of the first cell like 1.234 or 1,234 that has one of these marks."""
    if isinstance(column, NumberColumn):
        return None
    row = 0
    for piece in column.pieces():
        if any(map(piece.holds, marks)):
            text = piece.text()
            for found in _AMBIGUOUS.finditer(text):
                if found[0][-4] in marks:
                    return row + text.count(BREAK, 0, found.start())
        row += len(piece)
    return None


def decide_mark(
    column: RawColumn, own: Collection[Mark], in_file: Collection[Mark], separator: str | None
) -> Mark | int:
    """Return a column's decimal mark, or else the row of a cell that can be read in two ways.

    Args:
        column: mostly numbers.
        own: its `proven_marks`.
        in_file: those of all numeric columns.
        separator: of the file, if it is text.
    """
    for marks in (own, in_file):
        if len(marks) == 1:
            return next(iter(marks))
    # where commas mean decimals, spreadsheets separate cells by something else
    expects_points = separator in (",", " ", None) and not own
    row = first_ambiguous(column, "," if expects_points else ".,")
    return "." if row is None else row


@dataclass(frozen=True)
class ParsedNumbers:
    """A column read as numbers.

    Attributes:
        values: (rows,) float64; NaN where a cell is blank or a stray.
        strays: the rows whose cells are neither numbers nor blank, in order.
    """

    values: NDArray[np.float64]
    strays: NDArray[np.intp]


def parse_numbers(column: RawColumn, mark: Mark, blanks: Collection[str] = ("",)) -> ParsedNumbers:
    """Read a whole column.

    Args:
        column: its cells.
        mark: the decimal mark of cells that have two readings.
        blanks: the texts that mean "no value", case-folded; those that are numbers may be missed.
    """
    if isinstance(column, NumberColumn):
        values = column.values.astype(np.float64)
    else:
        parser = _PieceParser(mark, blanks)
        values = np.concatenate([np.empty(0), *map(parser.parse, column.pieces())])
    strays = np.flatnonzero(np.abs(values) > LARGEST)
    values[strays] = np.nan
    return ParsedNumbers(values, strays)


class _PieceParser:
    """Converts a piece at once where it can, else cell by cell; a stray becomes infinite."""

    def __init__(self, mark: Mark, blanks: Collection[str]) -> None:
        self._mark = mark
        self._blanks = blanks
        self._blanks_met: set[str] = set()

    def parse(self, piece: JoinedPiece) -> NDArray[np.float64]:
        values = self._at_once(piece)
        if values is not None and not np.isinf(values).any():
            return values
        cells, codes = piece.distinct()
        blanks = {cell for cell in cells if cell.strip().casefold() in self._blanks}
        if len(self._blanks_met) < 64:
            self._blanks_met |= blanks
        cells = ["nan" if cell in blanks else cell for cell in cells]
        values = self._at_once(JoinedPiece.of(cells))
        if values is None:
            values = np.array([math.nan if cell == "nan" else self._value(cell) for cell in cells])
        numbers: NDArray[np.float64] = values.take(codes)
        return numbers

    def _at_once(self, piece: JoinedPiece) -> NDArray[np.float64] | None:
        group = _OTHER[self._mark]
        if piece.holds(group):
            if _MISPLACED[group].search(text := piece.text()):
                return None
            piece = JoinedPiece(text.replace(group, ""), len(piece))
        return piece.floats(self._mark, self._blanks_met)

    def _value(self, cell: str) -> float:
        value = parse_number(cell, self._mark)
        return math.inf if value is None else value
