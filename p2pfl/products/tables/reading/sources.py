"""Opens a table file by what it holds, whatever its name says: text, gzip, zip, Excel, Parquet."""

from __future__ import annotations

import codecs
import gzip
import io
import lzma
import os
import re
import zipfile
import zlib
from pathlib import Path
from typing import BinaryIO

from p2pfl.errors import ConfigError
from p2pfl.product_loader import TEXT_ENDINGS, TYPED_ENDINGS
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.reading.json_lines import is_json_lines, read_json_lines
from p2pfl.products.tables.reading.parquet import read_parquet
from p2pfl.products.tables.workbooks.archive import part_key
from p2pfl.products.tables.workbooks.process import read_workbook
from p2pfl.support.decoding import Readable
from p2pfl.support.files import open_bounded
from p2pfl.support.readers.delimited import read_csv
from p2pfl.support.readers.grid import Expected, Grid, quoted

_GZIP = b"\x1f\x8b"
_ZIP = (b"PK\x03\x04", b"PK\x05\x06")
_OLD_EXCEL = b"\xd0\xcf\x11\xe0"
_PARQUET = b"PAR1"
_OTHER_FORMATS = {
    b"%PDF": "a PDF document",
    b"SQLite format": "an SQLite database",
    b"ARROW1": "an Arrow or Feather file",
    b"$FL2@(#)": "an SPSS file",
    b"$FL3@(#)": "an SPSS file",
    b"<stata_dta>": "a Stata file",
    bytes(12) + b"\xc2\xea\x81\x60": "a SAS file",
    b"RDX3\n": "an R file",
    b"X\n\0\0\0": "an R file",
    b"MIME-Version:": "a web archive",
    b"7z\xbc\xaf": "packed with 7-Zip",
    b"Rar!\x1a": "packed with RAR",
    **{b"BZh%d1AY" % level: "packed with bzip2" for level in range(1, 10)},
    b"\xfd7zXZ": "packed with xz",
    b"\x28\xb5\x2f\xfd": "packed with zstd",
    b"<!DOCTYPE": "a web page",
    b"<!doctype": "a web page",
    b"<html": "a web page",
    b"<?xml": "XML",
    b"version https://git-lfs": "a Git LFS pointer, not the data",
}
_OTHER_ARCHIVES = {
    "word/document.xml": "a Word document",
    "ppt/presentation.xml": "a PowerPoint presentation",
    "index/document.iwa": "a document of Numbers, Pages or Keynote",
}
_JSON_LIST = re.compile(rb'\s*\[\s*\{\s*"')
_WORKBOOK_PARTS = {"_rels/.rels", "xl/workbook.xml", "xl/workbook.bin", "content.xml"}
_ENCRYPTED = 0x1


def read_file(path: Path, expected: Expected, options: ReadOptions) -> Grid:
    """Read the cells of a file.

    Raises:
        ConfigError: it is unreadable, damaged, of another format or beyond a limit.
    """
    try:
        with open_bounded(path, expected.bytes_max) as file:
            return _read(file, expected, options)
    except gzip.BadGzipFile, zipfile.BadZipFile, zlib.error, lzma.LZMAError, EOFError:
        raise ConfigError("it is damaged or cut off; copy or save it again") from None
    except OSError as error:
        raise ConfigError(f"it cannot be read: {error.strerror or error}") from None


def _read(file: io.BufferedReader, expected: Expected, options: ReadOptions) -> Grid:
    magic = file.peek(32)
    if magic.startswith((*_ZIP, _OLD_EXCEL, _PARQUET)) and not file.seekable():
        raise ConfigError("only text can be read from a pipe; give the name of the file")
    if magic.startswith(_ZIP):
        return _read_zip(file, expected, options)
    if magic.startswith(_OLD_EXCEL):
        return read_workbook(file, os.fstat(file.fileno()).st_size, expected, options.sheet)
    if magic.startswith(_PARQUET):
        return read_parquet(file, expected)
    _refuse_other_formats(magic)
    if not magic.startswith(_GZIP):
        return _read_text(file, magic, expected, options)
    with gzip.GzipFile(fileobj=file) as unpacked:
        if file.seekable():
            _check_unpacked_size(file, unpacked, expected.bytes_max)
        _check_packed_text(unpacked.peek(512))
        return _read_text(unpacked, unpacked.peek(512), expected, options)


def _read_text(file: Readable, head: bytes, expected: Expected, options: ReadOptions) -> Grid:
    read = read_json_lines if is_json_lines(head) else read_csv
    return read(file, expected, options.encoding)


def _refuse_other_formats(magic: bytes) -> None:
    if _JSON_LIST.match(magic.removeprefix(codecs.BOM_UTF8)):
        raise _other_format("one list in JSON")
    for beginning, what in _OTHER_FORMATS.items():
        if magic.removeprefix(codecs.BOM_UTF8).lstrip().startswith(beginning):
            raise _other_format(what)


def _check_packed_text(magic: bytes) -> None:
    if magic.startswith((*_ZIP, _OLD_EXCEL, _PARQUET, _GZIP)) or magic[257:262] == b"ustar":
        raise ConfigError("it is packed, and holds a workbook, Parquet or an archive; unpack it")
    _refuse_other_formats(magic)


def _check_unpacked_size(file: BinaryIO, unpacked: gzip.GzipFile, limit: int) -> None:
    """Refuse at once if gzip's last four bytes, the size modulo 2^32, are above the limit."""
    file.seek(-4, os.SEEK_END)
    size = int.from_bytes(file.read(4), "little")
    file.seek(0)
    if size <= limit:
        return
    # in a file that is cut off these bytes mean nothing, which only unpacking shows
    if unpacked.seek(limit + 1) > limit:
        raise _too_large(limit)
    unpacked.seek(0)


def _read_zip(file: BinaryIO, expected: Expected, options: ReadOptions) -> Grid:
    try:
        with zipfile.ZipFile(file) as archive:
            parts = set(map(part_key, archive.namelist()))
            for part in parts & _OTHER_ARCHIVES.keys():
                raise _other_format(_OTHER_ARCHIVES[part])
            if parts & _WORKBOOK_PARTS:
                size = sum(member.file_size for member in archive.infolist())
                return read_workbook(file, size, expected, options.sheet)
            member = _only_table(archive)
            if member.file_size > expected.bytes_max:
                raise _too_large(expected.bytes_max)
            if member.flag_bits & _ENCRYPTED:
                raise ConfigError("it has a password; unpack it")
            with archive.open(member) as unpacked:
                head = unpacked.read(512)
            with archive.open(member) as unpacked:
                return _read_text(unpacked, head, expected, options)
    except RuntimeError:
        raise ConfigError("it is packed by a method that Python lacks; unpack it") from None


def _only_table(archive: zipfile.ZipFile) -> zipfile.ZipInfo:
    members = [one for one in archive.infolist() if not one.filename.startswith("__MACOSX")]
    tables = [one for one in members if one.filename.lower().endswith(TEXT_ENDINGS)]
    if len(tables) == 1:
        return tables[0]
    typed = [one.filename for one in members if one.filename.lower().endswith(TYPED_ENDINGS)]
    if typed and not tables:
        raise ConfigError(f"it is a zip archive that holds {quoted(typed[0])}; unpack it")
    raise ConfigError(f"it is a zip archive with {len(tables)} CSV files, expected one; unpack it")


def _other_format(what: str) -> ConfigError:
    return ConfigError(f"it is {what}; give the table as CSV, xlsx, Parquet or JSON lines")


def _too_large(limit: int) -> ConfigError:
    return ConfigError(
        f"unpacked it has more than {limit:,} bytes, which is the limit; save a part of it"
    )
