"""Bounded, non-blocking reading of untrusted files."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import BufferedReader
from pathlib import Path
from typing import BinaryIO

from p2pfl.errors import ConfigError
from p2pfl.support.home import user_text_path
from p2pfl.support.system import retry_while_in_use

FILE_BYTES = 2**26
"""Of a configuration, scenario, topology or table that is read."""
NO_PERMISSION = "cannot be read: no permission; run as the user who owns it, or change its owner"


def user_path(given: str | os.PathLike[str]) -> Path:
    """Return a path as the user means it: a leading `~` is a home directory, as in a shell."""
    return Path(user_text_path(os.fspath(given)))


def no_permission(path: Path | str) -> str:
    """Say that a file of a node may not be read, which is no sign of damage."""
    return f"{path} {NO_PERMISSION}"


@contextmanager
def errors_of(what: Path | str) -> Iterator[None]:
    """Begin the text of a `ConfigError` in the block with the file or entry that it concerns."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{what}: {error}") from None


def open_nonblocking(path: Path) -> BufferedReader:
    """Open a file for binary reading; a named pipe without a writer reads as empty.

    Raises:
        OSError: it cannot be read.
    """
    return open(path, "rb", opener=_without_waiting)


def open_replaceable(path: Path) -> BinaryIO:
    """Open, like `open_nonblocking`, a file that a running node may be replacing just now.

    Raises:
        OSError: it cannot be read.
    """
    return retry_while_in_use(lambda: open_nonblocking(path))


def _without_waiting(name: str, flags: int) -> int:
    nonblocking = getattr(os, "O_NONBLOCK", 0)  # Windows has neither the flag nor such pipes
    descriptor = os.open(name, flags | nonblocking)
    if nonblocking and hasattr(os, "set_blocking"):
        os.set_blocking(descriptor, True)
    return descriptor


def open_bounded(path: Path, limit: int = FILE_BYTES) -> BufferedReader:
    """Open a file unless its size is above `limit` bytes; the reader must still count them.

    Raises:
        OSError: it cannot be read, or has more bytes than the limit.
    """
    if path.stat().st_size > limit:
        raise _too_large(limit)
    return open_nonblocking(path)


def _too_large(limit: int) -> OSError:
    return OSError(errno.EFBIG, f"it has more than {limit:,} bytes")


def read_bounded(path: Path, limit: int = FILE_BYTES) -> bytes:
    """Read a whole file of at most `limit` bytes; devices and sparse files may have no end.

    Raises:
        OSError: it cannot be read, or has more bytes than the limit.
    """
    with open_nonblocking(path) as file:
        found = file.read(limit + 1)
    if len(found) > limit:
        raise _too_large(limit)
    return found


def read_user_file(path: Path, what: str, limit: int = FILE_BYTES) -> bytes:
    """Read a file that the user named, with an error that says which file it was.

    Args:
        path: its name.
        what: which file is meant, for the error's text.
        limit: bytes that it may have.

    Raises:
        ConfigError: it cannot be read.
    """
    try:
        return read_bounded(path, limit)
    except OSError as error:
        raise ConfigError(f"{what} {path}: {error.strerror}; give its path") from None


def read_user_text(path: Path, what: str, limit: int = FILE_BYTES, *, warns: bool = False) -> str:
    """Read a text that the user named, in any usual encoding; its lines end in line feeds.

    Args:
        path: its name.
        what: which file is meant, for the error's text.
        limit: bytes that it may have.
        warns: of a guessed code page, which does not matter to keys and ids.

    Raises:
        ConfigError: it cannot be read, or is not text.
    """
    from p2pfl.support.decoding import decode_text  # most nodes read no such file

    data = read_user_file(path, what, limit)
    with errors_of(f"{what} {path}"):
        return decode_text(data, warns=warns)
