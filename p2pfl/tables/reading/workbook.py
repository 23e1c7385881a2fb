"""Reads a sheet of an Excel or OpenDocument workbook, with python-calamine."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, BinaryIO
from zipfile import ZipFile

from p2pfl.errors import ConfigError
from p2pfl.tables.columns import limits
from p2pfl.tables.readers.columns import cell_text
from p2pfl.tables.readers.grid import (
    HEAD_ROWS,
    Expected,
    Grid,
    GridBuilder,
    find_header,
    name_key,
    named,
    quoted,
)

if TYPE_CHECKING:
    from python_calamine import CalamineSheet, CalamineWorkbook

_BLOCK_ROWS = 4096
_FILLED_CELL = re.compile(rb' r="([A-Z]{1,3})(\d{1,9})"[^<>]*+(?<!/)>')


def read_workbook(
    file: BinaryIO, expected: Expected, sheet: str | None, archive: ZipFile | None = None
) -> Grid:
    """Read one sheet; formulas give their last values, and error cells are empty.

    Args:
        file: the workbook.
        expected: names and limits.
        sheet: its name; None takes the first visible one with the most expected names.
        archive: the same file as a zip archive, if it is one.

    Raises:
        ConfigError: it is damaged, has a password, lacks the sheet, or is beyond a limit.
    """
    import python_calamine as calamine

    if archive is not None:
        _check_size(archive)
    file.seek(0)
    try:
        with calamine.CalamineWorkbook.from_filelike(file) as book:
            chosen = _choose(book, expected, sheet)
            grid = _read_sheet(chosen, expected)
            if len(book.sheet_names) > 1:
                others = "" if sheet else "; --sheet takes another"
                grid.notes.insert(0, f"the sheet {quoted(chosen.name)} was read{others}")
            return grid
    except calamine.PasswordError:
        raise ConfigError("it has a password; save it without one") from None
    except calamine.CalamineError as error:
        raise ConfigError(f"it cannot be read as a workbook ({error}); save it again") from None


def _choose(book: CalamineWorkbook, expected: Expected, wanted: str | None) -> CalamineSheet:
    from python_calamine import SheetTypeEnum, SheetVisibleEnum

    sheets = [sheet for sheet in book.sheets_metadata if sheet.typ == SheetTypeEnum.WorkSheet]
    if wanted is not None:
        for sheet in sheets:
            if name_key(sheet.name) == name_key(wanted):
                return book.get_sheet_by_name(sheet.name)
        known = ", ".join(quoted(sheet.name) for sheet in sheets[:20])
        raise ConfigError(f"it has no sheet {quoted(wanted)}; there are {known}")
    visible = [sheet for sheet in sheets if sheet.visible == SheetVisibleEnum.Visible]
    if not visible:
        raise ConfigError("it has no visible sheet; name one with --sheet")
    best = book.get_sheet_by_name(visible[0].name)
    for sheet in visible[1:]:
        if _fit(best, expected) == (len(expected.names), True, True):
            break
        other = book.get_sheet_by_name(sheet.name)
        best = max(best, other, key=lambda each: _fit(each, expected))
    return best


def _fit(sheet: CalamineSheet, expected: Expected) -> tuple[int, bool, bool]:
    """Rate a sheet by the most names in a row, and by whether that is its first full row.

    A sheet that explains the columns holds their names too, but below a header of its own.
    """
    head = list(islice(_rows(sheet), HEAD_ROWS))
    at = find_header(head, expected.names)
    if at is None:
        return 0, False, False
    return named(head[at], expected.names), at == find_header(head, ()), True


def _rows(sheet: CalamineSheet) -> Iterator[list[str]]:
    if sheet.start is None:
        return iter(())
    return (list(map(cell_text, row)) for row in sheet.iter_rows())


def _read_sheet(sheet: CalamineSheet, expected: Expected) -> Grid:
    rows = _rows(sheet)
    builder = GridBuilder(list(islice(rows, HEAD_ROWS)), expected, None)
    while block := list(islice(rows, _BLOCK_ROWS)):
        builder.add_rows(block)
    return builder.finish()


def _check_size(archive: ZipFile) -> None:
    """Refuse a workbook that the library could not hold: it ends the process if memory runs out."""
    size = sum(member.file_size for member in archive.infolist())
    if size > limits.WORKBOOK_BYTES_MAX:
        raise ConfigError(
            f"unpacked it has {size:,} bytes, the limit for a workbook is "
            f"{limits.WORKBOOK_BYTES_MAX:,}; save the sheet as CSV"
        )
    for name in archive.namelist():
        if name.endswith(".xml"):
            _check_extent(archive, name)


def _check_extent(archive: ZipFile, name: str) -> None:
    """Unpack a member, which also shows a false size, and find how far its cells reach."""
    letters = b"A"
    rows = 0
    rest = b""
    with archive.open(name) as member:
        while block := member.read(2**20):
            cells = _FILLED_CELL.findall(rest + block) if "worksheets/" in name else []
            rest = block[-256:]
            if not cells:
                continue
            columns, numbers = zip(*cells, strict=True)
            letters = max({letters, *columns}, key=_column_number)
            rows = max(rows, *map(int, set(numbers)))
            if rows * _column_number(letters) > limits.WORKBOOK_CELLS_MAX:
                raise ConfigError(
                    f"a sheet reaches to row {rows:,} and column {letters.decode()}, the limit "
                    f"for a workbook is {limits.WORKBOOK_CELLS_MAX:,} cells; delete stray cells, "
                    "or save the sheet as CSV"
                )


def _column_number(letters: bytes) -> int:
    number = 0
    for letter in letters:
        number = 26 * number + letter - ord("A") + 1
    return number
