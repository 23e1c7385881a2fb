"""Receives a table from the browser, which tells a file's name and content but never its path."""

from __future__ import annotations

import re
from pathlib import Path

from aiohttp import web

from p2pfl.errors import ConfigError
from p2pfl.support.text import printable
from p2pfl.support.units import size_text
from p2pfl.tables.reading.paths import has_table_ending

TABLE_BYTES_MAX = 2_000_000_000
_CHUNK_BYTES = 1 << 20
_NAME_MAX = 60
"""Characters, of which so many fit into a file's name in any script."""


def name_of(request: web.Request) -> str:
    """The name of an uploaded file, in a form that stays in a folder and is no option."""
    name = re.sub(r'[\\/:*?"<>|]', "_", printable(request.query.get("name", "")))
    return name[-_NAME_MAX:].lstrip("-. ") or "file"


async def receive_table(request: web.Request, folder: Path) -> Path:
    """Write the body of a request into a folder, under the file's own name.

    Raises:
        ConfigError: it is no table or too large, or the disk refuses it.
    """
    path = folder / name_of(request)
    if not has_table_ending(path):
        raise ConfigError(f"{path.name} is no table; choose an Excel, CSV or Parquet file")
    if request.content_length is None or request.content_length > TABLE_BYTES_MAX:
        raise ConfigError(
            f"this page takes tables of up to {size_text(TABLE_BYTES_MAX)}; for {path.name}, use "
            "`p2pfl join` in a terminal"
        )
    try:
        with path.open("wb") as file:
            async for chunk in request.content.iter_chunked(_CHUNK_BYTES):
                file.write(chunk)
    except OSError as error:
        why = error.strerror or "the browser has stopped sending it"
        raise ConfigError(f"{path.name} cannot be copied: {why}") from None
    return path
