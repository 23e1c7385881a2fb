"""Finds the images or the texts of a folder; `layout.py` says what their folders mean.

Nothing is decoded. What systems leave in folders is skipped silently; links are followed once.
"""

from __future__ import annotations

import hashlib
import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.errors import ConfigError
from p2pfl.products.media.backbones.pin import Kind
from p2pfl.products.media.folder_names import Split
from p2pfl.products.media.images.content import is_image
from p2pfl.products.media.layout import Hints, Layout, read_layout
from p2pfl.support.files import open_nonblocking
from p2pfl.support.text import nfc, printable

type _Parts = tuple[str, ...]

_ENDINGS = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".tif", ".tiff", ".bmp", ".gif", ".webp", ".avif"),
    *(".heic", ".heif", ".ppm", ".pgm", ".pbm", ".jp2", ".j2k", ".dcm", ".dicom", ".ima"),
)
_LITTER = {
    *("__macosx", "icon\r", "@eadir", "lost+found", "dicomdir"),
    *("$recycle.bin", "system volume information", "thumbs.db", "desktop.ini"),
}
_TEXTS_PER_IMAGE = 10
"""With more, a folder is one of texts; annotations beside images are about one for each."""
_NO_HINTS = Hints()


@dataclass(frozen=True)
class ImageFile:
    """An image or a text file of a folder.

    Attributes:
        path: where it is.
        name: its path below the folder, printable, with slashes.
        label: its class; None if it lies in no folder of one.
        group: its patient, or whatever else is held out together.
        split: what a folder such as `train` or `val` says.
    """

    path: Path
    name: str
    label: str | None
    group: str | None
    split: Split | None


@dataclass(frozen=True)
class Scan:
    """What a folder holds.

    Attributes:
        files: its images or its texts, by name.
        others: the names of its other files.
        layout: how the files were placed, and whether that is in doubt.
        kind: what they are.
    """

    files: tuple[ImageFile, ...]
    others: tuple[str, ...]
    layout: Layout = field(default_factory=Layout)
    kind: Kind = "image"


def is_image_name(text: str) -> bool:
    """Whether a text ends as the name of an image file does."""
    return text.rstrip().lower().endswith(_ENDINGS)


def has_media(folder: Path) -> bool:
    """Whether this is a folder with an image somewhere below it, or a text file in a subfolder."""
    try:
        return any(
            (len(parts) > 1 and _is_text(parts)) or _is_image(folder, parts)
            for parts in _walk(folder)
        )
    except ConfigError:
        return False


def scan_folder(folder: Path, hints: Hints = _NO_HINTS, kind: Kind | None = None) -> Scan:
    """List a folder, and place its files.

    Args:
        folder: of images or of text files.
        hints: what is known of its layout.
        kind: which of the two to take; by default the images, unless they are only a few.

    Raises:
        ConfigError: it, or a folder below it, cannot be read; a whole class might be missing. Or
            the given layout does not fit it.
    """
    kind, found, others = _listing(folder, kind)
    layout, places = read_layout([[_name((part,)) for part in parts] for parts in found], hints)
    files = tuple(
        ImageFile(folder.joinpath(*parts), _name(parts), *place)
        for parts, place in zip(found, places, strict=True)
    )
    return Scan(files, tuple(map(_name, others)), layout, kind)


def folder_stamp(folder: Path) -> str:
    """Changes when an image or text is added, removed, moved or written; raises as a scan does."""
    digest = hashlib.sha256()
    for parts in _listing(folder, None)[1]:
        digest.update(_name(parts).encode())
        with suppress(OSError):
            status = folder.joinpath(*parts).stat()
            digest.update(f"\0{status.st_size} {status.st_mtime_ns}\0".encode())
    return digest.hexdigest()[:32]


def images_below(folder: Path) -> Iterator[Path]:
    """Yield the files in and below a folder that are named as images; raises as `scan_folder`."""
    return (folder.joinpath(*parts) for parts in _walk(folder) if is_image_name(parts[-1]))


def _listing(folder: Path, kind: Kind | None) -> tuple[Kind, list[_Parts], list[_Parts]]:
    """What a folder is of, the files of that kind, and the others."""
    files = sorted(_walk(folder), key=_name)
    texts = [parts for parts in files if _is_text(parts)]
    images = [parts for parts in files if _is_image(folder, parts)]
    if kind is None:
        placed = sum(len(parts) > 1 for parts in texts)
        kind = "text" if placed > _TEXTS_PER_IMAGE * len(images) else "image"
    found = texts if kind == "text" else images
    taken = set(found)
    return kind, found, [parts for parts in files if parts not in taken]


def _is_text(parts: _Parts) -> bool:
    return parts[-1].lower().endswith(".txt")


def file_beside(folder: Path, cell: str) -> Path:
    """The file that a cell of a table in this folder names; links in the folder are trusted.

    Raises:
        ConfigError: the name leads out of the folder.
    """
    root = Path(os.path.abspath(folder))  # noqa: PTH100 (resolve would follow links)
    path = Path(os.path.normpath(root / cell.strip().replace("\\", "/")))
    if not path.is_relative_to(root):
        raise ConfigError(
            f"the file '{printable(cell):.200}' is outside the table's folder {root}; "
            "move the table above its images, or link their folder beside it"
        )
    return path


def _walk(root: Path) -> Iterator[_Parts]:
    """Yield all but folders; each folder is entered once, and by its own name if it has one."""
    seen = set(Path(os.path.realpath(root)).parents)
    folders: deque[_Parts] = deque([()])
    while folders:
        parts = folders.popleft()
        real = Path(os.path.realpath(root.joinpath(*parts)))
        if real in seen:
            continue
        seen.add(real)
        try:
            with os.scandir(real) as listing:
                entries = sorted(listing, key=lambda entry: entry.name)
        except OSError as error:
            raise ConfigError(
                f"cannot read the folder {root.joinpath(*parts)}: {error.strerror}; mend or move it"
            ) from None
        for entry in entries:
            if entry.name.startswith(".") or entry.name.lower() in _LITTER:
                continue
            if not os.path.isdir(entry):
                yield (*parts, entry.name)
            elif entry.is_symlink():
                folders.append((*parts, entry.name))
            else:
                folders.appendleft((*parts, entry.name))


def _is_image(root: Path, parts: _Parts) -> bool:
    """By its ending, or else by its content: scanners write DICOM files without an ending."""
    return is_image_name(parts[-1]) or holds_image(root.joinpath(*parts))


def holds_image(path: Path) -> bool:
    """Whether this is a regular file that begins as an image does."""
    if os.path.isfile(path):
        with suppress(OSError), open_nonblocking(path) as file:
            return is_image(file.read(132))
    return False


def _name(parts: _Parts) -> str:
    """Bytes that are no UTF-8 are written as escapes, so that two such names stay two."""
    name = os.fsencode("/".join(parts)).decode(errors="backslashreplace")
    return printable(nfc(name))
