"""The bytes of an image file, their digest, and the error for a file that cannot be used."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from blake3 import blake3

from p2pfl.errors import ConfigError
from p2pfl.support.files import open_nonblocking
from p2pfl.support.units import size_text

FILE_BYTES_MAX = 500_000_000
PIXELS_MAX = 100_000_000

NO_IMAGE = "is a DICOM file without an image"
"""The reason for a file that is sound, but is a report or the like."""

_SIGNATURE = re.compile(
    rb"\xff\xd8\xff|\x89PNG\r\n|II[*+]\0|MM\0[*+]|GIF8[79]a|BM.{4}\0{4}|RIFF.{4}WEBP"
    rb"|\0{3}.(ftyp(avif|hei[cx]|m[is]f1)|jP  )|.{128}DICM",
    re.DOTALL,
)


class BrokenImageError(ConfigError):
    """A file cannot be used; the text continues its name, as in `is empty`."""


def content_digest(data: bytes) -> bytes:
    """16 bytes that stand for an image file or a text, on every machine."""
    return blake3(data).digest(16)


def file_status(path: Path) -> os.stat_result:
    """The status of a regular file.

    Raises:
        BrokenImageError: there is no such file.
    """
    with file_errors():
        status = path.stat()
    if not stat.S_ISREG(status.st_mode):
        raise BrokenImageError("is no file")
    return status


def read_image_file(path: Path) -> bytes:
    """The bytes of a file.

    Raises:
        BrokenImageError: it cannot be read, or is too large.
    """
    size = file_status(path).st_size
    if size > FILE_BYTES_MAX:
        raise BrokenImageError(f"has {size_text(size)}, at most {size_text(FILE_BYTES_MAX)}")
    with file_errors(), open_nonblocking(path) as file:
        return file.read(size)


def check_pixels(width: int, height: int) -> None:
    """Raises `BrokenImageError` if an image of this size must not be decoded."""
    if width * height > PIXELS_MAX:
        raise BrokenImageError(
            f"has {width:,} x {height:,} pixels, at most {PIXELS_MAX // 10**6} megapixels"
        )


def is_image(head: bytes) -> bool:
    """Whether a file that begins with these 132 bytes or more is an image; no text is."""
    return bool(_SIGNATURE.match(head))


def is_dicom(head: bytes) -> bool:
    """Whether a file that begins so is DICOM; old ones lack the preamble and begin with a tag."""
    return head[128:132] == b"DICM" or (head[:2] in (b"\2\0", b"\10\0") and head[3:4] == b"\0")


@contextmanager
def file_errors() -> Iterator[None]:
    """Raise what keeps a file from being read as a `BrokenImageError` that continues its name."""
    try:
        yield
    except FileNotFoundError, ValueError:  # the latter: a name that no file can have
        raise BrokenImageError("does not exist") from None
    except OSError as error:
        raise BrokenImageError(f"cannot be read ({error.strerror})") from None
