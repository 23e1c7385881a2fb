"""Decides about rows to predict that look like units, totals or footnotes.

Among the rows to train on, one lost row does no harm. Here every row is owed a prediction, so a row
is skipped only if the model could not have met it, or if its numbers are those of a total.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from p2pfl.products.tables.cells.missing import Missing
from p2pfl.products.tables.cells.options import Trained
from p2pfl.products.tables.columns.table import Kind, name_key
from p2pfl.products.tables.kinds import KINDS
from p2pfl.support.readers.columns import RawColumn
from p2pfl.support.readers.grid import Grid, footer_note, units_note
from p2pfl.support.readers.numbers import parse_number, parse_numbers

_ROUNDING = 0.005


def skip_rows_without_data(
    grid: Grid, kinds: Mapping[str, Kind], missing: Mapping[str, Missing], trained: Trained
) -> None:
    """Drop those of a grid's doubtful rows that are no data, with a note.

    Args:
        grid: read with `Expected.keeps_doubtful_rows`.
        kinds: of the model's columns, by name.
        missing: each column's spellings of "no value", by key.
        trained: knows the model's levels.
    """
    rows = _Rows(grid, kinds, missing, trained)
    is_kept = np.ones(len(grid.row_numbers), bool)
    if grid.may_have_units and rows.has_units():
        is_kept[0] = False
        grid.notes.append(units_note(f"row {grid.row_numbers[0]}"))
    first = len(is_kept) - grid.doubtful_last_rows
    end = len(is_kept)
    while end > first and rows.is_footer(end - 1, first):
        end -= 1
    if end < len(is_kept):
        is_kept[end:] = False
        grid.notes.append(footer_note(f"row {grid.row_numbers[end]}"))
    if not is_kept.all():
        grid.keep(is_kept)


class _Rows:
    def __init__(
        self,
        grid: Grid,
        kinds: Mapping[str, Kind],
        missing: Mapping[str, Missing],
        trained: Trained,
    ) -> None:
        self._grid = grid
        self._kinds = {name_key(name): kind for name, kind in kinds.items()}
        self._missing = missing
        self._trained = trained

    def has_units(self) -> bool:
        values = self._values(0)
        if self._is_data(values):
            return False
        if any(self._kinds[key] != "category" or text[0] in "([" for key, text in values.items()):
            return True
        return not any(map(str.isalnum, "".join(self._cells(0).values())))

    def is_footer(self, row: int, data_rows: int) -> bool:
        values = self._values(row)
        if self._is_data(values):
            return False
        words = [key for key, text in values.items() if parse_number(text) is None]
        if len(words) == len(values) or any(self._kinds[key] != "category" for key in words):
            return True
        return data_rows > 1 and any(
            _is_total(column, row, data_rows) for column in self._grid.columns
        )

    def _is_data(self, values: Mapping[str, str]) -> bool:
        return any(
            KINDS[self._kinds[key]].takes_any_cell or self._trained.has_level(key, text)
            for key, text in values.items()
        )

    def _cells(self, row: int) -> dict[str, str]:
        """The row's cells in the model's columns, by key."""
        pairs = zip(map(name_key, self._grid.header), self._grid.columns, strict=True)
        return {key: column[row].strip() for key, column in pairs if key in self._kinds}

    def _values(self, row: int) -> dict[str, str]:
        cells = self._cells(row).items()
        return {key: text for key, text in cells if not self._missing[key].is_blank(text)}


def _is_total(column: RawColumn, row: int, data_rows: int) -> bool:
    """Whether a cell holds the sum or the mean of different numbers above it."""
    if parse_number(column[row]) is None:
        return False
    values = parse_numbers(column, ".").values
    above = values[:data_rows][~np.isnan(values[:data_rows])]
    if len(np.unique(above)) < 2:
        return False
    return bool(np.isclose([above.sum(), above.mean()], values[row], 1e-9, _ROUNDING).any())
