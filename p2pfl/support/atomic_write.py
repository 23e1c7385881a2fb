"""Atomic replacement of files, and detection of replaced files.

Data is written to an exclusively created temporary file with a random name, synced, and then
renamed. A crash at any point leaves either the old file or the new one. What root writes in another
user's folder belongs to that user.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from p2pfl.support.presence import exists
from p2pfl.support.system import inherit_owner, replace_file, sync_directory, sync_file

__all__ = ["TEMPORARY", "FileWatch", "atomic_write", "sync_directory", "write_private"]

TEMPORARY = ".p2pfl-*.tmp"
"""Glob pattern of temporary files; a crash can leave them behind."""


@contextmanager
def atomic_write(
    path: Path, *, keep: Path | None = None, private: bool = False
) -> Iterator[BinaryIO]:
    """Open a temporary file that replaces `path` if the block exits without an exception.

    Args:
        path: the destination.
        keep: backup name for an existing `path`. Between the two renames only `keep` exists; hard
            links would close that gap, but phones and memory cards often lack them.
        private: create the file with mode 0600. Otherwise it gives others no right that the file
            which it replaces has denied them.

    Raises:
        OSError: writing failed; the old content is under `path` or `keep`.
    """
    temporary = path.with_name(TEMPORARY.replace("*", secrets.token_hex(8)))
    mode = 0o600 if private else 0o666
    with suppress(OSError):
        mode &= path.stat().st_mode | 0o600
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            inherit_owner(file.fileno(), path)
            yield file
            file.flush()
            sync_file(file.fileno())
        if keep is not None and exists(path):
            replace_file(path, keep)
        replace_file(temporary, path)
        sync_directory(path.parent)
    finally:
        temporary.unlink(missing_ok=True)


def write_private(path: Path, content: str | bytes) -> None:
    """Replace a file that only this user can read."""
    with atomic_write(path, private=True) as file:
        file.write(content.encode() if isinstance(content, str) else content)


class FileWatch:
    """Detects changes to a file by polling its time, size and inode."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._seen = self._stamp()

    def has_changed(self) -> bool:
        """Whether the file was modified, replaced or removed since the last call."""
        before, self._seen = self._seen, self._stamp()
        return self._seen != before

    def _stamp(self) -> tuple[int, int, int] | None:
        try:
            found = self.path.stat()
        except OSError:
            return None
        return found.st_mtime_ns, found.st_size, found.st_ino
