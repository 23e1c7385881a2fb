"""Says which image a cell stands for. That depends on who wrote the cell.

    a table       a file in the table's folder or below it
    a program     any file, since it could open that itself
    a request     never a file: the cell holds the image, in base64

Each `Locator` raises `ConfigError` with what is wrong with the cell, as in "is no image".
"""

from __future__ import annotations

import base64
import os
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from p2pfl.errors import ConfigError
from p2pfl.products import media
from p2pfl.support.text import nfc

type Locator = Callable[[str], Path | bytes]


def within(folder: Path) -> Locator:
    """For a table whose files lie in this folder; a name may lack its ending."""
    images_in = cache(_images_by_name)

    def locate(cell: str) -> Path:
        try:
            path = media.file_beside(folder, cell)
        except ConfigError:
            raise ConfigError(
                "lies outside the table's folder; give paths within it, or name the folder of "
                "the images with --image-folder"
            ) from None
        return path if os.path.isfile(path) else _similar(path, images_in(path.parent))

    return locate


def _similar(path: Path, images: Mapping[str, list[Path]]) -> Path:
    """The image that `path` names without its ending or in another letter case; else `path`.

    Raises:
        ConfigError: there are several.
    """
    found = images.get(_key(path.name), [path])
    if len(found) > 1:
        first, second = (one.relative_to(path.parent).as_posix() for one in sorted(found)[:2])
        raise ConfigError(
            f"may be {first} or {second}; write the whole name, or name the folder of the "
            "images with --image-folder"
        )
    return found[0]


def _images_by_name(folder: Path) -> dict[str, list[Path]]:
    """The images of a folder; those of its subfolders if it has none, as a set in parts has it."""
    found = defaultdict(list)
    with suppress(OSError, ValueError, ConfigError):
        own = [path for path in folder.iterdir() if media.is_image_name(path.name)]
        for path in own or media.images_below(folder):
            found[_key(path.name)].append(path)
            found[_key(path.stem)].append(path)
    return found


def _key(name: str) -> str:
    return nfc(name).casefold()


def inline(cell: str) -> bytes:
    """For a request; a `data:` URL is taken too."""
    text = cell.partition(",")[2] if cell.startswith("data:") else cell
    try:
        return base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise ConfigError("is not base64; send the image itself, since no file is read") from None
