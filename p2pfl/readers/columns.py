"""Columns of cells that are not yet typed, stored without an object for each cell.

A million short strings take 60 MB as a list and 6 MB joined. Joined, they can also be searched
and converted by a single call.
"""

from __future__ import annotations

import datetime
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress
from typing import Any, TypeAlias, overload

import numpy as np
from numpy.typing import NDArray

BREAK = "\0"
"""Stands between the cells of a piece; no cell holds it."""

EXACT = "\x1f"
"""Follows the text of a cell that was stored as a number: its point is a decimal point."""

_PIECE_CELLS = 4096


class TextColumn(Sequence[str]):
    """The cells of a column, joined into pieces of a few thousand."""

    def __init__(self, cells: Iterable[str] = ()) -> None:
        self._pieces: list[str] = []
        self._ends: list[int] = []
        self._opened: tuple[int, list[str]] = (-1, [])
        cells = list(cells)
        for start in range(0, len(cells), _PIECE_CELLS):
            self.extend(cells[start : start + _PIECE_CELLS])

    def extend(self, cells: Sequence[str]) -> None:
        """Append cells, none of which holds `BREAK`."""
        if cells:
            self._ends.append(len(self) + len(cells))
            self._pieces.append(BREAK.join(cells))

    def pieces(self) -> Iterator[str]:
        """Yield all cells in order, some thousand at a time, joined by `BREAK`."""
        first = 0
        done = 0
        for index, end in enumerate(self._ends):
            if end - done >= _PIECE_CELLS or end == len(self):
                yield BREAK.join(self._pieces[first : index + 1])
                first = index + 1
                done = end

    def sample(self, count: int) -> list[str]:
        """Return about `count` cells from all over the column, or all if it has no more."""
        if len(self) <= 2 * count:
            return list(self)
        pieces = self._pieces[:: 1 + len(self._pieces) // 16]
        cells = BREAK.join(pieces).split(BREAK)
        return cells[:: 1 + len(cells) // count]

    def select(self, is_kept: NDArray[np.bool_]) -> TextColumn:
        """Return the column of the rows that the (rows,) mask keeps."""
        found = TextColumn()
        for piece, start, end in zip(self._pieces, [0, *self._ends], self._ends, strict=False):
            mask = is_kept[start:end]
            is_whole = mask.all()
            if is_whole:
                found._ends.append(len(found) + len(mask))
                found._pieces.append(piece)
            else:
                found.extend(list(compress(piece.split(BREAK), mask.tolist())))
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


def _cells_of(piece: str) -> list[str]:
    return piece.replace(EXACT, "").split(BREAK)


class NumberColumn(Sequence[str]):
    """A column that its source stores as numbers; texts are made only on demand.

    Attributes:
        values: (rows,) of an integer or floating type; NaN is an empty cell.
    """

    def __init__(self, values: NDArray[Any]) -> None:
        self.values = values

    def pieces(self) -> Iterator[str]:
        """Yield all cells in order, some thousand at a time, joined by `BREAK`."""
        for start in range(0, len(self), _PIECE_CELLS):
            yield BREAK.join(self[start : start + _PIECE_CELLS])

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


RawColumn: TypeAlias = TextColumn | NumberColumn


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
        case datetime.datetime():
            return str(value).removesuffix(" 00:00:00")
        case bytes():
            return cell_text(value.decode(errors="replace"))
    return str(value).replace(BREAK, "")


def _number_text(value: object) -> str:
    text = str(value)
    return "" if text == "nan" else text.removesuffix(".0")
