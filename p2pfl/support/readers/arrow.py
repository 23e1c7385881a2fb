"""Splits and converts the regular rows of large files with pyarrow, if that is installed.

It is several times as fast as Python, and gives the same result: whatever it cannot do exactly
alike is left to the caller. Arrays are made from buffers, since `pyarrow.array` imports pandas.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as compute
import pyarrow.csv
from numpy.typing import NDArray

from p2pfl.support.readers.columns import BREAK


@dataclass(frozen=True, eq=False)
class ArrowPiece:
    """A `Piece` in Arrow's layout: cell i is `data[offsets[i]:offsets[i + 1]]`, in UTF-8."""

    offsets: NDArray[np.int32]
    data: bytes

    @classmethod
    def of(cls, array: Any) -> ArrowPiece:
        """Copy an array of strings without nulls."""
        _, offsets, data = array.buffers()
        ends = np.frombuffer(offsets, np.int32, len(array) + 1, 4 * array.offset)
        return cls(ends - ends[0], data[int(ends[0]) : int(ends[-1])].to_pybytes())

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def text(self) -> str:
        """The cells, joined by `BREAK`."""
        joined = np.insert(np.frombuffer(self.data, np.uint8), self.offsets[1:-1], ord(BREAK))
        return joined.tobytes().decode()

    def holds(self, part: str) -> bool:
        """Whether a cell may hold this text."""
        return part.encode() in self.data

    def distinct(self) -> tuple[list[str], NDArray[np.integer]]:
        """The different cells, and for each cell its index among them."""
        encoded = self._array().dictionary_encode()
        codes = np.frombuffer(encoded.indices.buffers()[1], np.int32, len(self))
        return encoded.dictionary.to_pylist(), codes

    def floats(self, mark: str, blanks: Collection[str]) -> NDArray[np.float64] | None:
        """The cells as plain numbers with this decimal mark, NaN for blanks; else None."""
        is_blank = np.diff(self.offsets) == 0
        if spelled := [blank for blank in blanks if blank]:
            is_blank |= _mask(compute.is_in(self._array(), _strings(spelled)))
        data = self.data if mark == "." else self.data.replace(mark.encode(), b".")
        try:
            numbers = ArrowPiece(self.offsets, data)._array(~is_blank).cast(pa.float64())
        except pa.ArrowInvalid:
            return None
        return np.where(is_blank, np.nan, np.frombuffer(numbers.buffers()[1], count=len(self)))

    def select(self, is_kept: NDArray[np.bool_]) -> ArrowPiece:
        """The piece of the cells that the mask keeps."""
        mask = pa.Array.from_buffers(pa.bool_(), len(self), [None, _bits(is_kept)])
        return ArrowPiece.of(self._array().filter(mask))

    def _array(self, is_valid: NDArray[np.bool_] | None = None) -> Any:
        validity = None if is_valid is None else _bits(is_valid)
        buffers = [validity, pa.py_buffer(self.offsets), pa.py_buffer(self.data)]
        return pa.Array.from_buffers(pa.string(), len(self), buffers)


def split_columns(text: str, separator: str, width: int) -> list[ArrowPiece] | None:
    """Split whole lines if each is a row of `width` cells and none is empty; else return None."""
    is_padded = " " in text and (f"{separator} " in text or "\n " in text or text[0] == " ")
    has_quotes = '"' in text
    if is_padded and has_quotes and re.search(f'(?m)(?:^|{re.escape(separator)}) +"', text):
        return None
    data = text.encode()
    names = [str(index) for index in range(width)]
    try:
        table = pyarrow.csv.read_csv(
            pa.py_buffer(data),
            pyarrow.csv.ReadOptions(column_names=names, use_threads=False, block_size=len(data)),
            pyarrow.csv.ParseOptions(delimiter=separator, ignore_empty_lines=False),
            pyarrow.csv.ConvertOptions(
                column_types=dict.fromkeys(names, pa.string()), check_utf8=False
            ),
        )
    except pa.ArrowInvalid:
        return None
    if table.column(0).num_chunks != 1:
        return None
    arrays = [column.chunk(0) for column in table.columns]
    if is_padded:
        arrays = [compute.ascii_ltrim(array, " ") for array in arrays]
    pieces = list(map(ArrowPiece.of, arrays))
    if has_quotes and any(piece.holds("\n") for piece in pieces):
        return None
    return None if _has_empty_row(arrays) else pieces


def _has_empty_row(arrays: Sequence[Any]) -> bool:
    is_empty = np.ones(len(arrays[0]), bool)
    for array in arrays:
        has_no_text = np.diff(ArrowPiece.of(array).offsets) == 0
        is_empty &= has_no_text | _mask(compute.utf8_is_space(array))
        if not is_empty.any():
            return False
    return True


def _strings(texts: Sequence[str]) -> Any:
    encoded = [text.encode() for text in texts]
    offsets = np.cumsum([0, *map(len, encoded)], dtype=np.int32)
    return ArrowPiece(offsets, b"".join(encoded))._array()


def _bits(mask: NDArray[np.bool_]) -> Any:
    return pa.py_buffer(np.packbits(mask, bitorder="little"))


def _mask(array: Any) -> NDArray[np.bool_]:
    bits = np.frombuffer(array.buffers()[1], np.uint8)
    return np.unpackbits(bits, count=len(array), bitorder="little").view(bool)
