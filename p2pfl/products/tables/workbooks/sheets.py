"""Chooses and reads a sheet of an Excel or OpenDocument workbook, with python-calamine.

This runs in the helper of `process`: the library may end the process that calls it.
"""

from __future__ import annotations

import inspect
import io
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING
from zipfile import ZipFile

from p2pfl.errors import ConfigError
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.workbooks.archive import (
    Survey,
    column_letters,
    part_key,
    survey_ods,
    survey_xlsx,
)
from p2pfl.support.readers.columns import cell_text
from p2pfl.support.readers.grid import (
    HEAD_ROWS,
    Expected,
    Grid,
    GridBuilder,
    Row,
    find_header,
    name_key,
    named,
    quoted,
)
from p2pfl.support.readers.numbers import parse_number

if TYPE_CHECKING:
    from python_calamine import CalamineSheet, CalamineWorkbook

_BLOCK_CELLS = 2**17


@dataclass(frozen=True)
class _Sheet:
    cells: CalamineSheet
    survey: Survey


def read_sheet(data: bytes, expected: Expected, sheet: str | None) -> Grid:
    """Read one sheet; formulas give their last values, and error cells are empty.

    Args:
        data: the workbook.
        expected: names and limits.
        sheet: its name; None takes the first visible one with the most expected names.

    Raises:
        ConfigError: it is damaged, has a password, lacks the sheet, or is beyond a limit.
    """
    import python_calamine as calamine

    for name, survey in survey_ods(data).items():  # of this format all sheets are loaded at once
        _check_extent(name, survey.rows, survey.columns)
    try:
        with _open(data) as book:
            chosen = _choose(book, data, expected, sheet)
            has_others = len(book.sheet_names) > 1
    except calamine.PasswordError:
        raise ConfigError("it has a password; save it without one") from None
    except calamine.CalamineError as error:
        if "Cell limit" in str(error):  # the library's own, which is wider
            raise _too_far("a sheet reaches too far") from None
        raise ConfigError(f"it cannot be read as a workbook ({error}); save it again") from None
    grid = _grid(chosen.cells, expected)
    if has_others:
        others = "" if sheet else "; --sheet takes another"
        grid.notes.insert(0, f"the sheet {quoted(chosen.cells.name)} was read{others}")
    if count := chosen.survey.unsaved_formulas:
        grid.warnings.append(
            f"formulas without a saved value count as missing: {count:,}, the first in "
            f"{chosen.survey.first_unsaved}; open it in a spreadsheet program and save it"
        )
    return grid


def _open(data: bytes) -> CalamineWorkbook:
    from python_calamine import CalamineError, CalamineWorkbook

    try:
        return CalamineWorkbook.from_filelike(io.BytesIO(data))
    except CalamineError:
        # the library says why only of a file whose name tells it the format
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, f"workbook.{_ending(data)}")
            path.write_bytes(data)
            CalamineWorkbook.from_path(path).close()
        raise


def _ending(data: bytes) -> str:
    if not data.startswith(b"PK"):
        return "xlsx" if "EncryptedPackage".encode("utf-16-le") in data else "xls"
    parts = set(map(part_key, ZipFile(io.BytesIO(data)).namelist()))
    if "content.xml" in parts:
        return "ods"
    return "xlsb" if "xl/workbook.bin" in parts else "xlsx"


def _choose(book: CalamineWorkbook, data: bytes, expected: Expected, wanted: str | None) -> _Sheet:
    from python_calamine import SheetTypeEnum, SheetVisibleEnum

    sheets = [sheet for sheet in book.sheets_metadata if sheet.typ == SheetTypeEnum.WorkSheet]
    if wanted is not None:
        names = [sheet.name for sheet in sheets if name_key(sheet.name) == name_key(wanted)]
        if not names:
            known = ", ".join(quoted(sheet.name) for sheet in sheets[:20])
            raise ConfigError(f"it has no sheet {quoted(wanted)}; there are {known}")
        return _load(book, data, wanted if wanted in names else names[0])
    visible = [sheet.name for sheet in sheets if sheet.visible == SheetVisibleEnum.Visible]
    if not visible:
        raise ConfigError("it has no visible sheet; name one with --sheet")
    try:
        best = _load(book, data, visible[0])
        for name in visible[1:]:
            if _fit(best, expected) == (len(expected.names), True, True):
                break
            best = max(best, _load(book, data, name), key=lambda each: _fit(each, expected))
    except ConfigError as error:
        raise ConfigError(f"{error}{'; --sheet takes another' if visible[1:] else ''}") from None
    return best


def _load(book: CalamineWorkbook, data: bytes, name: str) -> _Sheet:
    survey = survey_xlsx(data, name)
    _check_extent(name, survey.rows, survey.columns)
    # from 0.12 on, the library warns unless it is told whether to read merged ranges
    known = inspect.signature(book.get_sheet_by_name).parameters
    options = {"load_merged_cells": False} if "load_merged_cells" in known else {}
    cells = book.get_sheet_by_name(name, **options)
    if cells.end is not None:
        _check_extent(name, cells.end[0] + 1, cells.end[1] + 1)
    return _Sheet(cells, survey)


def _check_extent(name: str, rows: int, columns: int) -> None:
    if rows * columns > limits.WORKBOOK_CELLS_MAX:
        corner = f"row {rows:,} and column {column_letters(columns)}"
        raise _too_far(f"the sheet {quoted(name)} reaches to {corner}")


def _too_far(problem: str) -> ConfigError:
    return ConfigError(
        f"{problem}, the limit for a workbook is {limits.WORKBOOK_CELLS_MAX:,} cells; "
        "delete stray cells, or save the sheet as CSV"
    )


def _fit(sheet: _Sheet, expected: Expected) -> tuple[int, bool, bool]:
    """Rate a sheet by the most names in a row, and by whether that row is a header of data.

    A sheet that explains the columns holds their names too, but below a header of its own, and
    above other names.
    """
    head = list(islice(_rows(sheet.cells), HEAD_ROWS))
    at = find_header(head, expected.names)
    if at is None:
        return 0, False, False
    is_header = at == find_header(head, ()) or _has_values(head[at:], expected.names)
    return named(head[at], expected.names), is_header, True


def _has_values(rows: Sequence[Row], names: Sequence[str]) -> bool:
    """Whether numbers or repeated texts stand below a name, as they do not in a list of names."""
    keys = set(map(name_key, names))
    for name, *below in zip(*rows, strict=True):
        if name_key(name) in keys and name not in below:
            cells = [cell for cell in below if cell.strip()]
            numbers = sum(parse_number(cell) is not None for cell in cells)
            return bool(cells) and (2 * numbers > len(cells) or 2 * len(set(cells)) <= len(cells))
    return False


def _rows(sheet: CalamineSheet) -> Iterator[list[str]]:
    if sheet.start is None:
        return
    done = 0
    try:
        for row in sheet.iter_rows():
            yield list(map(cell_text, row))
            done += 1
    except OverflowError, ValueError:
        raise ConfigError(
            f"row {done + 1} of the sheet {quoted(sheet.name)} has a number that is too large for "
            "the date or duration as which it is formatted; correct it, or format it as a number"
        ) from None


def _grid(sheet: CalamineSheet, expected: Expected) -> Grid:
    rows = _rows(sheet)
    builder = GridBuilder(list(islice(rows, HEAD_ROWS)), expected, None)
    while block := list(islice(rows, 1 + _BLOCK_CELLS // sheet.width)):
        builder.add_rows(block)
    return builder.finish()
