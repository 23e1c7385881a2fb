"""Embeddings by backbone and content, in an SQLite file that several processes may share.

The cache only saves time: whatever goes wrong with it, the work goes on. It reveals as much as the
data, so only its owner can read it. Its format is in its name, so releases do not disturb another.
"""

from __future__ import annotations

import logging
import os
import sqlite3
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.media.backbones.pin import Backbone
from p2pfl.support.system import make_file, make_folder

log = logging.getLogger(__name__)

FILE_NAME = "embeddings-1.sqlite"

_SAVE_PERIOD_S = 1.0
"""A process that is killed loses the work of this time, and one batch."""
_BUSY_S = 30.0
_DAMAGE = ("SQLITE_CORRUPT", "SQLITE_NOTADB", "SQLITE_ERROR")
_SCHEMA = """
PRAGMA page_size = 16384;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS embeddings (
    backbone TEXT, content BLOB, vector BLOB, is_cut INTEGER, patient TEXT, checksum INTEGER,
    PRIMARY KEY (backbone, content)
);
CREATE TABLE IF NOT EXISTS files (path BLOB PRIMARY KEY, stamp TEXT, content BLOB) WITHOUT ROWID;
"""


@dataclass(frozen=True)
class Entry:
    """What is known of one image or text: (width,) numbers, and what was seen while reading it."""

    vector: NDArray[np.float32]
    is_cut: bool = False
    patient: str = ""


class Cache:
    """The cache in a folder, open within a `with` block; without a folder it holds nothing."""

    def __init__(self, folder: Path | None, *, is_read_only: bool = False) -> None:
        self._is_read_only = is_read_only
        self._path = None if folder is None else folder / FILE_NAME
        self._connection: sqlite3.Connection | None = None
        self._embeddings: list[tuple[Any, ...]] = []
        self._files: list[tuple[bytes, str, bytes]] = []
        self._saved = monotonic()
        self._was_renewed = False

    def __enter__(self) -> Self:
        self._open()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._save()
        finally:
            self._close()

    def entry(self, backbone: Backbone, content: bytes) -> Entry | None:
        """The entry for the digest of a content, unless it is absent or damaged."""
        query = "SELECT vector, is_cut, patient, checksum FROM embeddings"
        row = self._row(f"{query} WHERE backbone = ? AND content = ?", backbone.digest, content)
        if row is None or not _is_intact(row[0], row[3]) or len(row[0]) != 4 * backbone.width:
            return None
        return Entry(np.frombuffer(row[0], "<f4"), bool(row[1]), str(row[2]))

    def add(self, backbone: Backbone, content: bytes, entry: Entry) -> None:
        """Store an entry."""
        vector = entry.vector.astype("<f4").tobytes()
        self._embeddings.append(
            (backbone.digest, content, vector, entry.is_cut, entry.patient, zlib.crc32(vector))
        )

    def width(self, digest: str) -> int | None:
        """The width of the backbone with this digest, if it has embedded anything."""
        row = self._row("SELECT vector, checksum FROM embeddings WHERE backbone = ?", digest)
        return len(row[0]) // 4 if row and _is_intact(*row) else None

    def content(self, path: bytes, stamp: str) -> bytes | None:
        """The digest of a file's content, if the file still has this stamp."""
        row = self._row("SELECT content FROM files WHERE path = ? AND stamp = ?", path, stamp)
        return row[0] if row and isinstance(row[0], bytes) else None

    def add_file(self, path: bytes, stamp: str, content: bytes) -> None:
        """Store the digest of a file's content."""
        self._files.append((path, stamp, content))

    def save_if_due(self) -> None:
        """Write what was added, unless that was done a moment ago; leaving the block writes all."""
        if monotonic() - self._saved >= _SAVE_PERIOD_S:
            self._save()

    def _row(self, query: str, *values: object) -> Any:
        with self._surviving():
            if self._connection:
                return self._connection.execute(query, values).fetchone()
        return None

    def _save(self) -> None:
        with self._surviving():
            if self._connection and not self._is_read_only and (self._embeddings or self._files):
                with self._connection as db:
                    db.executemany("REPLACE INTO embeddings VALUES (?,?,?,?,?,?)", self._embeddings)
                    db.executemany("REPLACE INTO files VALUES (?,?,?)", self._files)
        self._embeddings.clear()
        self._files.clear()
        self._saved = monotonic()

    def _open(self) -> None:
        if self._path is None or (self._is_read_only and not os.access(self._path, os.F_OK)):
            return
        with self._surviving():
            for folder in reversed(self._path.parents):
                make_folder(folder)
            make_file(self._path)
            self._connection = sqlite3.connect(self._path, timeout=_BUSY_S)
            self._connection.text_factory = lambda data: data.decode(errors="replace")
            self._connection.executescript(_SCHEMA)

    def _close(self) -> None:
        if self._connection:
            self._connection.close()
            self._connection = None

    @contextmanager
    def _surviving(self) -> Iterator[None]:
        """Begin anew after damage, once; after other errors go on without the cache."""
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            self._close()
            is_damaged = getattr(error, "sqlite_errorname", "").startswith(_DAMAGE)
            if self._path and is_damaged and not self._was_renewed:
                log.warning("the cache %s is damaged, and is begun anew", self._path)
                self._was_renewed = True
                with suppress(OSError):
                    self._path.unlink()
                self._open()
            else:
                log.warning(
                    "cannot use the cache %s (%s); the next start embeds again", self._path, error
                )


def _is_intact(vector: object, checksum: object) -> bool:
    return isinstance(vector, bytes) and zlib.crc32(vector) == checksum
