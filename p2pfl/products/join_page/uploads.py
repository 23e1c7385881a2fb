"""Receives a table from the browser, which tells a file's name and content but never its path."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from aiohttp import web

from p2pfl.errors import ConfigError
from p2pfl.product_loader import has_table_ending
from p2pfl.support.text import printable
from p2pfl.support.units import size_text

TABLE_BYTES_MAX = 2_000_000_000
_CHUNK_BYTES = 1 << 20
_NAME_MAX = 60
"""Characters, of which so many fit into a file's name in any script."""


class Upload:
    """A table in a file without a name, which the system deletes even if the page is killed."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.file = TemporaryFile()  # noqa: SIM115 (it is kept until `close`)

    @classmethod
    def of(cls, path: Path) -> Upload:
        """Copy a table of this computer, or raise `ConfigError`."""
        with _copying(path.name), path.open("rb") as source:
            upload = cls(path.name)
            shutil.copyfileobj(source, upload.file)
        return upload

    @contextmanager
    def on_disk(self) -> Iterator[Path]:
        """Give it its name, in a folder of its own, while it is read; raises `ConfigError`."""
        with TemporaryDirectory(prefix="p2pfl-") as folder:
            path = Path(folder, self.name)
            with _copying(self.name), path.open("wb") as copy:
                self.file.seek(0)
                shutil.copyfileobj(self.file, copy)
            yield path

    def close(self) -> None:
        """Delete it."""
        self.file.close()


def name_of(request: web.Request) -> str:
    """The name of an uploaded file, in a form that stays in a folder and is no option."""
    name = re.sub(r'[\\/:*?"<>|]', "_", printable(request.query.get("name", "")))
    return name[-_NAME_MAX:].lstrip("-. ") or "file"


async def receive_table(request: web.Request) -> Upload:
    """Take the body of a request.

    Raises:
        ConfigError: it is no table or too large, or the disk refuses it.
    """
    path = Path(name_of(request))
    if not has_table_ending(path):
        raise ConfigError(f"{path.name} is no table; choose an Excel, CSV or Parquet file")
    if request.content_length is None or request.content_length > TABLE_BYTES_MAX:
        raise ConfigError(
            f"this page takes tables of up to {size_text(TABLE_BYTES_MAX)}; for {path.name}, use "
            "`p2pfl join` in a terminal"
        )
    with _copying(path.name), ExitStack() as on_error:
        upload = Upload(path.name)
        on_error.callback(upload.close)
        async for chunk in request.content.iter_chunked(_CHUNK_BYTES):
            upload.file.write(chunk)
        upload.file.flush()
        on_error.pop_all()
    return upload


@contextmanager
def _copying(name: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        why = error.strerror or "the browser has stopped sending it"
        raise ConfigError(f"{name} cannot be copied: {why}") from None
