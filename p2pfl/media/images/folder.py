"""Finds the images of a folder, and reads class, group and split from where each lies.

    scans/benign/1.png                the class
    scans/benign/patient-7/1.png      and a group
    scans/val/benign/1.png            and a split

Nothing is decoded. What systems leave in folders is skipped silently; links are followed once.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeAlias

from p2pfl.errors import ConfigError
from p2pfl.media.images.content import is_image
from p2pfl.support.files import open_nonblocking
from p2pfl.support.text import nfc, printable

Split: TypeAlias = Literal["train", "held_out"]
_Parts: TypeAlias = tuple[str, ...]

_ENDINGS = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".tif", ".tiff", ".bmp", ".gif", ".webp", ".avif"),
    *(".heic", ".heif", ".ppm", ".pgm", ".pbm", ".jp2", ".j2k", ".dcm", ".dicom", ".ima"),
)
_LITTER = {
    *("__macosx", "icon\r", "@eadir", "lost+found", "dicomdir"),
    *("$recycle.bin", "system volume information", "thumbs.db", "desktop.ini"),
}
_SPLIT = re.compile(
    r"(.*?)(?:(training|train)|validation|valid|val|testing|test)(.*)", re.IGNORECASE
)


@dataclass(frozen=True)
class ImageFile:
    """An image of a folder.

    Attributes:
        path: where it is.
        name: its path below the folder, printable, with slashes.
        label: its class; None if it lies in no folder of one.
        group: the folder below its class, such as a patient's.
        split: what a top folder such as `train` or `val` says.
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
        files: its images, by name.
        others: the names of its other files.
        stamp: changes when an image is added, removed, moved or written.
    """

    files: tuple[ImageFile, ...]
    others: tuple[str, ...]
    stamp: str


def is_image_name(text: str) -> bool:
    """Whether a text ends as the name of an image file does."""
    return text.rstrip().lower().endswith(_ENDINGS)


def is_like_a_split(name: str) -> bool:
    """Whether a word of a folder's name is `train`, `test` or the like."""
    matches = map(_SPLIT.fullmatch, re.split(r"[\W\d_]", name))
    return any(found and not found[1] and not found[3] for found in matches)


def has_images(folder: Path) -> bool:
    """Whether this is a folder with an image somewhere below it."""
    try:
        return any(_is_image(folder, parts) for parts in _walk(folder))
    except ConfigError:
        return False


def scan_folder(folder: Path) -> Scan:
    """List a folder.

    Raises:
        ConfigError: it, or a folder below it, cannot be read; a whole class might be missing.
    """
    images: list[_Parts] = []
    others: list[_Parts] = []
    for parts in sorted(_walk(folder), key=_name):
        (images if _is_image(folder, parts) else others).append(parts)
    splits = _splits(images)
    files = tuple(_placed(folder, parts, splits) for parts in images)
    return Scan(files, tuple(map(_name, others)), _stamp(files))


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


def _splits(images: Sequence[_Parts]) -> dict[str, Split]:
    """The top folders that are splits, if any; `train` beside `bus` is a class."""
    below: dict[str, set[str | None]] = defaultdict(set)
    for top, *rest in images:
        if rest:
            below[top].add(rest[0] if len(rest) > 1 else None)
    families: dict[str, dict[str, Split]] = defaultdict(dict)
    for top in below:
        if found := _SPLIT.fullmatch(top):
            families[f"{found[1]}{found[3]}".lower()][top] = "train" if found[2] else "held_out"
    for addition, splits in families.items():
        folders = set().union(*(below[top] for top in splits))
        others = set().union(*(below[top] for top in below if top not in splits))
        is_pair = len(set(splits.values())) == 2  # such as seg_train and seg_test
        has_classes = None not in folders and len(folders) > 1
        is_beside_new_images = "train" in splits.values() and has_classes and others == {None}
        is_plain = not addition and (not others or is_beside_new_images)
        if folders != {None} and (is_pair or is_plain):
            return splits
    return {}


def _placed(root: Path, parts: _Parts, splits: Mapping[str, Split]) -> ImageFile:
    folders = [_name((part,)) for part in parts[:-1]]
    split = splits.get(parts[0])
    if split:
        is_doubled = folders[:1] == folders[1:2]  # as an archive unpacks: train/train/cat
        folders = folders[2 if is_doubled and len(folders) > 2 else 1 :]
    elif splits:
        folders = []
    label, group, *_ = *folders, None, None
    return ImageFile(root.joinpath(*parts), _name(parts), label, group, split)


def _name(parts: _Parts) -> str:
    """Bytes that are no UTF-8 are written as escapes, so that two such names stay two."""
    name = os.fsencode("/".join(parts)).decode(errors="backslashreplace")
    return printable(nfc(name))


def _stamp(files: Sequence[ImageFile]) -> str:
    digest = hashlib.sha256()
    for file in files:
        digest.update(file.name.encode())
        with suppress(OSError):
            status = file.path.stat()
            digest.update(f"\0{status.st_size} {status.st_mtime_ns}\0".encode())
    return digest.hexdigest()[:32]
