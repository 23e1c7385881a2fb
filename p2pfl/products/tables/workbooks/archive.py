"""Looks into the XML of xlsx and ods files for what the library tells too late, or not at all.

That is how far a sheet reaches, and which formulas have no saved value. The library alone decides
whether a workbook is valid: what cannot be understood here is passed over.
"""

from __future__ import annotations

import io
import posixpath
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from xml.parsers import expat
from zipfile import BadZipFile, ZipFile

_NOT_UNDERSTOOD = (
    BadZipFile,
    zlib.error,
    expat.ExpatError,
    EOFError,
    LookupError,
    OSError,
    RuntimeError,
    ValueError,
)
_BLOCK_BYTES = 2**20
_FILLED_CELL = re.compile(rb' r="([A-Z]{1,3})(\d{1,9})"[^<>]*+(?<!/)>\s*+<(?!/)')
_UNSAVED_FORMULA = re.compile(
    rb'<c r="([A-Z]{1,3}\d{1,9})"(?![^<>]* t="str")[^<>]*+>\s*+'
    rb"<f\b[^<>]*+(?:(?<=/)>|>[^<]*+</f>)\s*+(?:<v ?/>|<v></v>)?\s*+</c>"
)


@dataclass
class Survey:
    """What a sheet's XML shows.

    Attributes:
        rows, columns: from A1 to its last filled cell.
        unsaved_formulas: the number of formulas that were never calculated.
        first_unsaved: the place of the first one, such as C2.
    """

    rows: int = 0
    columns: int = 0
    unsaved_formulas: int = 0
    first_unsaved: str = ""


def part_key(name: str) -> str:
    """The form in which the names of a workbook's parts are compared."""
    return name.replace("\\", "/").lstrip("/").lower()


def column_letters(number: int) -> str:
    """The name of a column, counted from 1: 28 is AB."""
    letters = ""
    while number:
        number, letter = divmod(number - 1, 26)
        letters = chr(ord("A") + letter) + letters
    return letters


def survey_xlsx(data: bytes, sheet: str) -> Survey:
    """Survey one sheet; the result is empty for a file of another format."""
    found = Survey()
    with suppress(*_NOT_UNDERSTOOD):
        package = _Package(data)
        for block in package.blocks(package.part_of_sheet(sheet)):
            if cells := _FILLED_CELL.findall(block):
                letters, numbers = map(set, zip(*cells, strict=True))
                found.columns = max(found.columns, *map(_column_number, letters))
                found.rows = max(found.rows, *map(int, numbers))
            if b"<f" in block and (places := _UNSAVED_FORMULA.findall(block)):
                found.unsaved_formulas += len(places)
                found.first_unsaved = found.first_unsaved or places[0].decode()
    return found


def survey_ods(data: bytes) -> dict[str, Survey]:
    """Survey all sheets, by name; the result is empty for a file of another format."""
    sheets = _OdsSheets()
    with suppress(*_NOT_UNDERSTOOD):
        _Package(data).parse("content.xml", sheets.on_element)
    return sheets.surveys


class _Package:
    """The parts of a zip archive, and the links among them (ECMA-376, part 2)."""

    def __init__(self, data: bytes) -> None:
        self._archive = ZipFile(io.BytesIO(data))
        self._members = {part_key(one.filename): one for one in self._archive.infolist()}

    def blocks(self, part: str) -> Iterator[bytes]:
        """Yield a sheet's bytes in blocks that end with a row."""
        rest = b""
        with self._archive.open(self._members[part_key(part)]) as member:
            while block := member.read(_BLOCK_BYTES):
                text = rest + block
                end = text.rfind(b"row>") + 1 or len(text)
                rest = text[end:]
                yield text[:end]
        yield rest

    def parse(self, part: str, on_element: Callable[[str, dict[str, str]], None]) -> None:
        parser = expat.ParserCreate()
        parser.StartElementHandler = on_element
        with self._archive.open(self._members[part_key(part)]) as member:
            parser.ParseFile(member)

    def part_of_sheet(self, name: str) -> str:
        """Raises `LookupError` if there is none."""
        roots = self._elements("_rels/.rels", "Relationship")
        books = [link["Target"] for link in roots if link["Type"].endswith("/officeDocument")]
        folder, book = posixpath.split(books[0])
        ids = {sheet["name"]: sheet["id"] for sheet in self._elements(books[0], "sheet")}
        links = self._elements(posixpath.join(folder, "_rels", f"{book}.rels"), "Relationship")
        targets = {link["Id"]: link["Target"] for link in links}
        return posixpath.normpath(posixpath.join(folder, targets[ids[name]]))

    def _elements(self, part: str, tag: str) -> list[dict[str, str]]:
        found = []

        def on_element(name: str, attributes: dict[str, str]) -> None:
            if _local(name) == tag:
                found.append({_local(key): value for key, value in attributes.items()})

        self.parse(part, on_element)
        return found


class _OdsSheets:
    """Counts rows and cells, each of which may say that it is repeated."""

    def __init__(self) -> None:
        self.surveys: dict[str, Survey] = {}
        self._sheet = Survey()
        self._row = 0
        self._column = 0

    def on_element(self, name: str, attributes: dict[str, str]) -> None:
        if name in ("table:table-cell", "table:covered-table-cell"):
            self._on_cell(attributes)
        elif name == "table:table-row":
            self._row += int(attributes.get("table:number-rows-repeated", 1))
            self._column = 0
        elif name == "table:table":
            self._sheet = self.surveys[attributes.get("table:name", "")] = Survey()
            self._row = 0

    def _on_cell(self, attributes: dict[str, str]) -> None:
        sheet = self._sheet
        self._column += int(attributes.get("table:number-columns-repeated", 1))
        if "office:value-type" in attributes:
            sheet.rows = self._row
            sheet.columns = max(sheet.columns, self._column)


def _local(name: str) -> str:
    return name.rpartition(":")[2]


def _column_number(letters: bytes) -> int:
    number = 0
    for letter in letters:
        number = 26 * number + letter - ord("A") + 1
    return number
