"""Reads a folder of images as a table: a row for each file, with the folders above it as cells.

scans/train/benign/patient-7/left.png       image: that path; class: benign; subject: patient-7
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl import media
from p2pfl.errors import ConfigError
from p2pfl.learning.task.built_in_tasks import BUILT_IN
from p2pfl.tables.cells.options import ReadOptions
from p2pfl.tables.columns.table import HELD_OUT, SUBJECT, TRAINED, UNASSIGNED, Kind
from p2pfl.tables.readers.columns import RawColumn, TextColumn
from p2pfl.tables.readers.grid import Expected, Grid, name_key, quoted

IMAGE = "image"
CLASS = "class"
"""The names of a folder's columns, unless a spec or `--label` has others."""
FILE = "file"
"""The heading of the paths among predictions."""

_SIDES = {"train": TRAINED, "held_out": HELD_OUT, None: UNASSIGNED}


def is_folder(source: Any) -> bool:
    """Whether a source is the path of a folder; the bare name of a built-in task is not."""
    is_path = isinstance(source, os.PathLike) or (
        isinstance(source, str) and source not in BUILT_IN
    )
    return is_path and os.path.isdir(os.path.expanduser(source))  # noqa: PTH111 (never raises)


def read_folder(
    folder: Path, expected: Expected, options: ReadOptions, kinds: Mapping[str, Kind] | None
) -> tuple[Grid, ReadOptions]:
    """The cells of a folder or of one image, and the options with which they are to be read.

    Args:
        kinds: the model's features, if there is one.

    Raises:
        ConfigError: it has no images, or none in the folder of a class.
    """
    image = _image_column(kinds)
    if not folder.is_dir():
        return Grid([image], [TextColumn([folder.name])], np.ones(1, np.int64)), options
    scan = media.scan_folder(folder)
    if not scan.files:
        raise ConfigError("it holds no images; give a folder of images, or the file of a table")
    files = scan.files if options.label is None else _labelled(scan.files)
    expected.check_size(len(files), 1)
    columns = {image: [one.path.relative_to(folder).as_posix() for one in files]}
    label = options.label or CLASS
    if name_key(label) in (name_key(image), SUBJECT):
        raise ConfigError(f"--label names its classes, and {quoted(label)} is taken; give another")
    if any(one.label for one in files):
        columns[label] = [one.label or "" for one in files]
    if options.label is not None:
        columns[SUBJECT] = [one.group or "" for one in files]
    cells: list[RawColumn] = [TextColumn(column) for column in columns.values()]
    grid = Grid(list(columns), cells, np.arange(1, len(files) + 1, dtype=np.int64))
    grid.sides = np.array([_SIDES[one.split] for one in files], np.int8)
    grid.of_groups = frozenset(at for at, name in enumerate(columns) if name == SUBJECT)
    if options.label is None:  # every image gets a prediction, wherever it lies
        scan = replace(scan, files=())
    grid.notes += media.unused_notices(scan)
    kind = (f"{image}=image", f"{label}=category", *options.kind)
    # the name of a folder is never a gap
    kept = (*options.not_missing, *{f"{label}={one.label}" for one in files if one.label})
    return grid, replace(options, kind=kind, not_missing=kept)


def _image_column(kinds: Mapping[str, Kind] | None) -> str:
    if kinds and [*kinds.values()] != ["image"]:
        names = ", ".join(map(quoted, list(kinds)[:8]))
        raise ConfigError(f"the model reads {names}, not images alone; give a table with these")
    return next(iter(kinds or [IMAGE]))


def _labelled(files: Sequence[media.ImageFile]) -> Sequence[media.ImageFile]:
    """Held-out ones last, since the first of two equal images is kept."""
    found = sorted((one for one in files if one.label), key=lambda one: one.split == "held_out")
    classes = {one.label for one in found}
    if not found or len(classes) > max(0.8 * len(found), 20):
        seen = "nearly every image has a folder of its own" if found else "it has no subfolders"
        raise ConfigError(
            f"{seen}; give each class a folder, as in scans/benign/1.png, or name the files in a "
            "table with --label"
        )
    return found


class FolderWatch:
    """Detects that a file was added to a folder, changed or removed, by polling."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen = self._stamp()

    def has_changed(self) -> bool:
        """Whether that has happened since the last call."""
        before, self._seen = self._seen, self._stamp()
        return self._seen != before

    def _stamp(self) -> str | None:
        try:
            return media.scan_folder(self._folder).stamp
        except ConfigError:
            return None
