"""Columns of cells that are not yet typed, stored without an object for each cell.

A million short strings take 60 MB as a list and 6 MB joined. Joined, they can also be searched
and converted by a single call.
"""

from __future__ import annotations

import datetime
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from itertools import batched, chain, compress, count
from typing import Any, overload

import numpy as np
from numpy.typing import NDArray

BREAK = "\0"
"""Stands between the cells of a piece; no cell holds it."""

EXACT = "\x1f"
"""Follows the text of a cell that was stored as a number: its point is a decimal point."""

_PIECE_CELLS = 4096
_SHORT_CELLS = 512


@dataclass(frozen=True, slots=True)
class JoinedPiece:
    """So many consecutive cells of a column, in one string."""

    joined: str
    count: int

    @classmethod
    def of(cls, cells: Sequence[str]) -> JoinedPiece:
        """Join cells, none of which holds `BREAK`."""
        return cls(BREAK.join(cells), len(cells))

    def __len__(self) -> int:
        return self.count

    def text(self) -> str:
        """The cells, joined by `BREAK`."""
        return self.joined

    def holds(self, part: str) -> bool:
        """Whether a cell holds this text."""
        return part in self.joined

    def distinct(self) -> tuple[list[str], NDArray[np.integer]]:
        """The different cells, and for each cell its index among them."""
        index = _numbering()
        codes = _codes(index, self.joined.split(BREAK))
        return list(index), codes

    def floats(self, mark: str, blanks: Collection[str]) -> NDArray[np.float64] | None:
        """The cells as plain numbers with this decimal mark, NaN for blanks; else None."""
        if "_" in self.joined:
            return None  # Python alone takes 1_0 for a number
        cells = self.joined.replace(mark, ".").split(BREAK)
        nans = dict.fromkeys(blanks, "nan")
        texts = map(nans.get, cells, cells, strict=False) if nans else cells
        try:
            return np.fromiter(map(float, texts), np.float64, self.count)
        except ValueError:
            return None

    def select(self, is_kept: NDArray[np.bool_]) -> JoinedPiece:
        """The piece of the cells that the mask keeps."""
        return JoinedPiece.of(list(compress(self.joined.split(BREAK), is_kept.tolist())))


class TextColumn(Sequence[str]):
    """The cells of a column, in pieces."""

    def __init__(self, cells: Iterable[str] = ()) -> None:
        self._pieces: list[JoinedPiece] = []
        self._ends: list[int] = []
        self._opened: tuple[int, list[str]] = (-1, [])
        for block in batched(cells, _PIECE_CELLS, strict=False):
            self.append(JoinedPiece.of(block))

    def append(self, piece: JoinedPiece) -> None:
        """Add cells at the end; a few are joined to the last piece if that is short too."""
        if not len(piece):
            return
        end = len(self) + len(piece)
        last = self._pieces[-1] if self._pieces else None
        if last is not None and len(last) + len(piece) <= _SHORT_CELLS:
            piece = JoinedPiece(last.text() + BREAK + piece.text(), len(last) + len(piece))
            self._pieces.pop()
            self._ends.pop()
        self._pieces.append(piece)
        self._ends.append(end)

    def pieces(self) -> Iterator[JoinedPiece]:
        """Yield all cells in order."""
        return iter(self._pieces)

    def sample(self, count: int) -> list[str]:
        """Return about `count` cells from all over the column, or all if it has no more."""
        if len(self) <= 2 * count:
            return list(self)
        pieces = self._pieces[:: 1 + len(self._pieces) // 8]
        step = 1 + sum(map(len, pieces)) // count
        cells = []
        for piece in pieces:
            is_drawn = np.arange(len(piece)) % step == 0
            cells += piece.select(is_drawn).text().split(BREAK)
        return cells

    def distinct(self, limit: int | None = None) -> tuple[list[str], NDArray[np.intp]]:
        """Return the different cells, and for each row its index among them.

        Args:
            limit: the rows end with the piece that brings more different cells than this.
        """
        index = _numbering()
        codes = []
        for piece in self._pieces:
            cells, within = piece.distinct()
            codes.append(_codes(index, cells)[within])
            if limit is not None and len(index) > limit:
                break
        return list(index), np.concatenate(codes)

    def select(self, is_kept: NDArray[np.bool_]) -> TextColumn:
        """Return the column of the rows that the (rows,) mask keeps."""
        found = TextColumn()
        for piece, end in zip(self._pieces, self._ends, strict=True):
            mask = is_kept[end - len(piece) : end]
            found.append(piece if mask.all() else piece.select(mask))
        return found

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(map(_cells_of, self._pieces))

    @overload
    def __getitem__(self, row: int) -> str: ...
    @overload
    def __getitem__(self, row: slice) -> list[str]: ...
    def __getitem__(self, row: int | slice) -> str | list[str]:
        if isinstance(row, slice):
            return [self[each] for each in range(len(self))[row]]
        row = range(len(self))[row]
        index = bisect_right(self._ends, row)
        if self._opened[0] != index:
            self._opened = (index, _cells_of(self._pieces[index]))
        return self._opened[1][row - self._ends[index]]


def _cells_of(piece: JoinedPiece) -> list[str]:
    return piece.text().replace(EXACT, "").split(BREAK)


def _numbering() -> defaultdict[str, int]:
    """A dict that gives each new key the next number."""
    return defaultdict(count().__next__)


def _codes(index: defaultdict[str, int], cells: Sequence[str]) -> NDArray[np.intp]:
    return np.fromiter(map(index.__getitem__, cells), np.intp, len(cells))


class NumberColumn(Sequence[str]):
    """A column that its source stores as numbers; texts are made only on demand.

    Attributes:
        values: (rows,) of an integer or floating type; NaN is an empty cell.
    """

    def __init__(self, values: NDArray[Any]) -> None:
        self.values = values

    def pieces(self) -> Iterator[JoinedPiece]:
        """Yield all cells in order."""
        for start in range(0, len(self), _PIECE_CELLS):
            yield JoinedPiece.of(self[start : start + _PIECE_CELLS])

    def distinct(self, limit: int | None = None) -> tuple[list[str], NDArray[np.intp]]:
        """As `TextColumn.distinct`."""
        values, codes = np.unique(self.values, return_inverse=True)
        if limit is not None and len(values) > limit:
            return TextColumn(self).distinct(limit)
        return list(NumberColumn(values)), codes

    def sample(self, count: int) -> list[str]:
        """Return about `count` cells from all over the column, or all if it has no more."""
        return self[:: 1 + len(self) // (2 * count)]

    def select(self, is_kept: NDArray[np.bool_]) -> NumberColumn:
        """Return the column of the rows that the (rows,) mask keeps."""
        return NumberColumn(self.values[is_kept])

    def __len__(self) -> int:
        return len(self.values)

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(map(_cells_of, self.pieces()))

    @overload
    def __getitem__(self, row: int) -> str: ...
    @overload
    def __getitem__(self, row: slice) -> list[str]: ...
    def __getitem__(self, row: int | slice) -> str | list[str]:
        if isinstance(row, slice):
            return [_number_text(value) for value in self.values[row]]
        return _number_text(self.values[row])


type RawColumn = TextColumn | NumberColumn


def cell_text(value: object) -> str:
    """Write a value of a workbook or of a Python program as a cell of a `TextColumn`."""
    match value:
        case str():
            return value.replace(BREAK, "")
        case None:
            return ""
        case float() | np.floating():
            text = _number_text(value)
            return text + EXACT if "." in text else text
        case Decimal():
            text = str(value)
            return text + EXACT if "." in text else text
        case np.timedelta64():
            return cell_text(value.astype("timedelta64[us]").item())
        case datetime.datetime():
            return str(value).removesuffix(" 00:00:00")
        case bytes():
            return cell_text(value.decode(errors="replace"))
    return str(value).replace(BREAK, "")


def _number_text(value: object) -> str:
    text = str(value)
    return "" if text == "nan" else text.removesuffix(".0")
