"""Says which image a cell stands for. That depends on who wrote the cell.

    a table       a file in the table's folder or below it
    a program     any file, since it could open that itself
    a request     never a file: the cell holds the image, in base64

Each `Locator` raises `ConfigError` with what is wrong with the cell, as in "is no image".
"""

from __future__ import annotations

import base64
from collections.abc import Callable
from pathlib import Path
from typing import TypeAlias

from p2pfl import media
from p2pfl.errors import ConfigError

Locator: TypeAlias = Callable[[str], Path | bytes]


def within(folder: Path) -> Locator:
    """For a table whose files lie in this folder."""

    def locate(cell: str) -> Path:
        try:
            return media.file_beside(folder, cell)
        except ConfigError:
            raise ConfigError(
                "lies outside the table's folder; give paths within it, or name the folder of "
                "the images with --image-folder"
            ) from None

    return locate


def anywhere(cell: str) -> Path:
    """For the rows of a Python program."""
    return Path(cell)


def inline(cell: str) -> bytes:
    """For a request; a `data:` URL is taken too."""
    text = cell.partition(",")[2] if cell.startswith("data:") else cell
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise ConfigError("is not base64; send the image itself, since no file is read") from None
