"""Reads the text of a file that holds one document, in whatever encoding it was saved."""

from __future__ import annotations

import io
from pathlib import Path

from p2pfl.errors import ConfigError
from p2pfl.products.media.images.content import file_errors, file_status
from p2pfl.support.decoding import CHUNK_BYTES, TextReader, is_binary
from p2pfl.support.files import open_nonblocking

TEXT_BYTES_MAX = 4 * CHUNK_BYTES
"""Of a file; every backbone reads far less, so the rest is not loaded."""


def read_text_file(path: Path, encoding: str | None = None) -> tuple[str, str | None]:
    """Return the beginning of a file's text, and its encoding unless that is plain ASCII.

    Raises:
        ConfigError: it cannot be used; the text continues its name, as in `is empty`.
    """
    size = file_status(path).st_size
    with file_errors(), open_nonblocking(path) as file:
        data = file.read(TEXT_BYTES_MAX)
    # the limit may fall within a character, which has at most four bytes
    for spare in range(4 if size > TEXT_BYTES_MAX else 1):
        reader = TextReader(io.BytesIO(data[: len(data) - spare]), len(data), len(data), encoding)
        try:
            text = "".join(reader).strip()
            break
        except ConfigError:
            continue
    else:
        raise ConfigError(f"is not text in the encoding {reader.encoding}")
    if is_binary(text) or "\0\0" in text[:4096] or text.startswith(("{\\rtf", "%PDF")):
        raise ConfigError("is not plain text")
    if not text:
        raise ConfigError("is empty")
    return text.replace("\0", ""), reader.encoding
