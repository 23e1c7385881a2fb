"""Opens a table file by what it holds, whatever its name says: text, gzip, zip, Excel, Parquet."""

from __future__ import annotations

import gzip
import io
import os
import zipfile
import zlib
from pathlib import Path
from typing import BinaryIO

from p2pfl.errors import ConfigError
from p2pfl.support.files import open_bounded
from p2pfl.tables.cells.options import ReadOptions
from p2pfl.tables.readers.delimited import read_csv
from p2pfl.tables.readers.grid import Expected, Grid
from p2pfl.tables.reading.frames import read_parquet
from p2pfl.tables.reading.workbook import read_workbook

TEXT_ENDINGS = (".csv", ".tsv", ".tab", ".txt", ".data", ".dat")
ENDINGS = (*TEXT_ENDINGS, ".gz", ".zip", ".xlsx", ".xlsm", ".xls", ".ods", ".parquet", ".pq")

_GZIP = b"\x1f\x8b"
_ZIP = b"PK\x03\x04"
_OLD_EXCEL = b"\xd0\xcf\x11\xe0"
_PARQUET = b"PAR1"
_OTHER_FORMATS = {
    b"%PDF": "a PDF document",
    b"SQLite format": "an SQLite database",
    b"BZh91AY": "packed with bzip2",
    b"\xfd7zXZ": "packed with xz",
    b"\x28\xb5\x2f\xfd": "packed with zstd",
    b"<!DOCTYPE": "a web page",
    b"<!doctype": "a web page",
    b"<html": "a web page",
    b"<?xml": "XML",
    b'[{"': "JSON",
    b'{"': "JSON",
    b"version https://git-lfs": "a Git LFS pointer, not the data",
}


def read_file(path: Path, expected: Expected, options: ReadOptions) -> Grid:
    """Read the cells of a file.

    Raises:
        ConfigError: it is unreadable, damaged, of another format or beyond a limit.
    """
    try:
        with open_bounded(path, expected.bytes_max) as file:
            return _read(file, expected, options)
    except (gzip.BadGzipFile, zipfile.BadZipFile, zlib.error, EOFError):
        raise ConfigError("it is damaged or cut off; copy or save it again") from None
    except OSError as error:
        raise ConfigError(f"it cannot be read: {error.strerror or error}") from None


def _read(file: BinaryIO, expected: Expected, options: ReadOptions) -> Grid:
    assert isinstance(file, io.BufferedReader)
    magic = file.peek(32)
    if magic.startswith(_ZIP):
        return _read_zip(file, expected, options)
    if magic.startswith(_OLD_EXCEL):
        return read_workbook(file, expected, options.sheet)
    if magic.startswith(_PARQUET):
        return read_parquet(file, expected)
    for beginning, what in _OTHER_FORMATS.items():
        if magic.startswith(beginning):
            raise ConfigError(f"it is {what}; give the table as CSV, xlsx or Parquet")
    if not magic.startswith(_GZIP):
        return read_csv(file, expected, options.encoding)
    with gzip.GzipFile(fileobj=file) as unpacked:
        if file.seekable():
            _check_unpacked_size(file, unpacked, expected.bytes_max)
        return read_csv(unpacked, expected, options.encoding)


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
            names = archive.namelist()
            if "xl/workbook.xml" in names or "content.xml" in names:
                return read_workbook(file, expected, options.sheet, archive)
            tables = [
                name
                for name in names
                if name.lower().endswith(TEXT_ENDINGS) and not name.startswith("__MACOSX")
            ]
            if len(tables) != 1:
                raise ConfigError(
                    f"it is a zip archive with {len(tables)} CSV files, expected one; unpack it"
                )
            if archive.getinfo(tables[0]).file_size > expected.bytes_max:
                raise _too_large(expected.bytes_max)
            with archive.open(tables[0]) as unpacked:
                return read_csv(unpacked, expected, options.encoding)
    except RuntimeError:
        raise ConfigError("it has a password, or is packed in a rare way; unpack it") from None


def _too_large(limit: int) -> ConfigError:
    return ConfigError(
        f"unpacked it has more than {limit:,} bytes, which is the limit; save a part of it"
    )
