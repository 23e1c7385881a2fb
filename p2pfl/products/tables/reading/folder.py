"""Reads a folder of images or texts as a table: a row for each file, with its folders as cells.

scans/train/benign/patient-7/left.png       image: that path; class: benign; subject: patient-7
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.products import media
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns.limits import CLASSES_MAX
from p2pfl.products.tables.columns.table import (
    HELD_OUT,
    SUBJECT,
    TRAINED,
    UNASSIGNED,
    Kind,
    level_key,
)
from p2pfl.products.tables.reading.text_folder import read_texts
from p2pfl.support.atomic_write import FileWatch
from p2pfl.support.readers.columns import RawColumn, TextColumn
from p2pfl.support.readers.grid import Expected, Grid, name_key, quoted
from p2pfl.support.units import list_text

IMAGE = "image"
CLASS = "class"
"""The names of a folder's columns, unless a spec or `--label` has others."""
FILE = "file"
"""The heading of the paths among predictions."""

_LISTS = (".csv", ".tsv", ".xlsx", ".xls", ".parquet", ".jsonl")
_SIDES = {"train": TRAINED, "held_out": HELD_OUT, None: UNASSIGNED}


def read_folder(
    folder: Path, expected: Expected, options: ReadOptions, kinds: Mapping[str, Kind] | None
) -> tuple[Grid, ReadOptions]:
    """The cells of a folder or of one image, and the options with which they are to be read.

    Args:
        kinds: the model's features, if there is one.

    Raises:
        ConfigError: it has no images or texts, or it is not clear which folders are the classes.
    """
    name, kind = _only_column(kinds)
    if not folder.is_dir():
        if kind == "text":
            raise ConfigError("the model reads texts; give a table, or a folder of .txt files")
        grid = Grid([name or IMAGE], [TextColumn([folder.name])], np.ones(1, np.int64))
        grid.files = grid.columns[0]
        return grid, options
    scan = media.scan_folder(folder, _hints(options), kind)
    if not scan.files:
        what = {None: "images or .txt files in subfolders", "text": ".txt files"}.get(
            kind, "images"
        )
        raise ConfigError(f"it holds no {what}; give a folder of these, or the file of a table")
    name = name or scan.kind
    label = options.label or CLASS
    if name_key(label) in (name_key(name), SUBJECT):
        raise ConfigError(f"--label names its classes, and {quoted(label)} is taken; give another")
    files = scan.files if options.label is None else _labelled(scan, options)
    expected.check_size(len(files), 1)
    warnings: list[str] = []
    if scan.kind == "text":
        files, contents = read_texts(files, expected, options, warnings)
    paths = TextColumn(one.path.relative_to(folder).as_posix() for one in files)
    columns: dict[str, RawColumn] = {name: contents if scan.kind == "text" else paths}
    is_clear = scan.layout.is_known or not scan.layout.doubt
    if is_clear and any(one.label for one in files):
        columns[label] = TextColumn(one.label or "" for one in files)
    if options.label is not None:
        columns[SUBJECT] = TextColumn(one.group or "" for one in files)
    grid = Grid(list(columns), list(columns.values()), np.arange(1, len(files) + 1, dtype=np.int64))
    grid.files, grid.layout, grid.warnings = paths, scan.layout.levels, warnings
    grid.sides = np.array([_SIDES[one.split] for one in files], np.int8)
    grid.of_groups = frozenset(at for at, column in enumerate(columns) if column == SUBJECT)
    if options.label is None:  # every file gets a prediction, wherever it lies
        scan = replace(scan, files=())
    else:
        grid.notes.append(_layout_note(scan.layout.levels, files, options))
        grid.warnings += _cautions(scan, files, options)
    grid.notes += media.unused_notices(scan)
    typed = (f"{name}={scan.kind}", f"{label}=category", *options.kind)
    # the name of a folder is never a gap
    kept = (*options.not_missing, *{f"{label}={one.label}" for one in files if one.label})
    return grid, replace(options, kind=typed, not_missing=kept)


def _only_column(kinds: Mapping[str, Kind] | None) -> tuple[str | None, media.Kind | None]:
    """The name and the kind of the one column that a model reads; None without a model."""
    if not kinds:
        return None, None
    if [*kinds.values()] not in (["image"], ["text"]):
        names = ", ".join(map(quoted, list(kinds)[:8]))
        raise ConfigError(f"the model reads {names}, not images alone; give a table with these")
    ((name, kind),) = kinds.items()
    return name, "text" if kind == "text" else "image"


def _hints(options: ReadOptions) -> media.Hints:
    known = set(map(level_key, options.classes))
    return media.Hints(
        given=options.layout,
        is_class=lambda name: level_key(name) in known,
        earlier=options.earlier_layout,
        takes_first_folder=options.is_private or _keeps_old_levels(options),
    )


def _keeps_old_levels(options: ReadOptions) -> bool:
    """A run has to keep its hold-out, but rows to score have none."""
    return not (options.follows(Rule.FOLDER_LEVELS) or options.is_for_score)


def _labelled(scan: media.Scan, options: ReadOptions) -> Sequence[media.ImageFile]:
    """The files that have a class; held-out ones last, since the first of two equal is kept."""
    found = [one for one in scan.files if one.label]
    if len({one.label for one in found}) > max(0.8 * len(found), 20):
        raise ConfigError(
            f"nearly every {scan.kind} has a folder of its own; give each class a folder, as in "
            "scans/benign/1.png, or name the files in a table with --label"
        )
    if scan.layout.doubt and not scan.layout.is_known:
        tables = [name for name in scan.others if "/" not in name and name.lower().endswith(_LISTS)]
        hint = f"; {tables[0]} in this folder may be such a table" if tables else ""
        raise ConfigError(scan.layout.doubt + (hint if "a table" in scan.layout.doubt else ""))
    if not found:
        raise ConfigError(f"no {scan.kind} lies as deep as the class of --layout {options.layout}")
    return sorted(found, key=lambda one: one.split == "held_out")


def _layout_note(levels: str, files: Sequence[media.ImageFile], options: ReadOptions) -> str:
    """Every name is shown, since only the user can tell whether one is that of a person."""
    classes = list_text(sorted({str(one.label) for one in files}), CLASSES_MAX)
    if options.is_for_score:
        return f"its folders are read as {levels}, with the classes {classes}"
    return f"its folders are read as --layout {levels}; these names are sent as classes: {classes}"


def _cautions(
    scan: media.Scan, files: Sequence[media.ImageFile], options: ReadOptions
) -> Iterator[str]:
    """Warnings of a layout that was guessed, and of classes that lie on one side only."""
    if scan.layout.doubt and _keeps_old_levels(options):
        yield f"this run keeps its classes, but {scan.layout.doubt}"
    if scan.layout.caution and options.group != "":
        yield scan.layout.caution
    trained, held_out = (
        {level_key(str(one.label)): str(one.label) for one in files if one.split == split}
        for split in ("train", "held_out")
    )
    unscored = list_text([quoted(trained[key]) for key in sorted(trained.keys() - held_out)])
    untrained = list_text([quoted(held_out[key]) for key in sorted(held_out.keys() - trained)])
    if untrained:
        other = f"; if {unscored} is the same class, name both alike" if unscored else ""
        yield (
            f"{untrained} has held-out {scan.kind}s but none to train on here, which lowers the "
            f"score unless another site has that class{other}"
        )
    elif unscored and held_out:
        yield f"{unscored} has no held-out {scan.kind}s, so the score says nothing of that class"


class FolderWatch(FileWatch):
    """Detects that a file was added to a folder, changed or removed, by polling."""

    def _stamp(self) -> Any:
        try:
            return media.folder_stamp(self.path)
        except ConfigError:
            return None
