"""Reads a table from a file, a folder, a DataFrame or a list of dicts, and types its columns.

Every error is one sentence that begins with the source's name, and with row and column if it is
about a cell.
"""

from __future__ import annotations

import io
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError, TaskError
from p2pfl.product_loader import has_table_ending, is_folder
from p2pfl.products import media
from p2pfl.products.tables.cells import files, identifiers
from p2pfl.products.tables.cells.conversion import PRIVATE_HINT, CellError, Converter, Field
from p2pfl.products.tables.cells.editions import Rule
from p2pfl.products.tables.cells.missing import Missing
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns import limits
from p2pfl.products.tables.columns.table import (
    SUBJECT,
    Categories,
    Cells,
    Column,
    Groups,
    Kind,
    Numbers,
    Table,
)
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.image import names_images
from p2pfl.products.tables.kinds.protocol import Sift
from p2pfl.products.tables.reading import features
from p2pfl.products.tables.reading.description import describe as describe
from p2pfl.products.tables.reading.description import listed, merged_spellings
from p2pfl.products.tables.reading.doubtful_rows import skip_rows_without_data
from p2pfl.products.tables.reading.folder import FILE, read_folder
from p2pfl.products.tables.reading.frames import read_objects
from p2pfl.products.tables.reading.groups import (
    likeliest_first,
    read_groups,
    repeating_files,
    repeating_identifier,
)
from p2pfl.products.tables.reading.header import Header
from p2pfl.products.tables.reading.label import look_alike, read_label, two_classes
from p2pfl.products.tables.reading.leaks import leak_warnings
from p2pfl.products.tables.reading.path_parts import ImagePaths
from p2pfl.products.tables.reading.persons import Persons
from p2pfl.products.tables.reading.sources import read_file
from p2pfl.support import shell
from p2pfl.support.readers.delimited import read_csv
from p2pfl.support.readers.grid import Expected, Grid, name_key, quoted
from p2pfl.support.text import printable

_KIND_OF_TASK: dict[str | None, Kind] = {"classification": "category", "regression": "number"}
_CLAIMS_NOTED = 3


def is_table(path: str | os.PathLike[str]) -> bool:
    """Whether a file's name says that it is a table, or it is a folder of images or texts."""
    if has_table_ending(path):
        return True
    return is_folder(path) and media.has_media(Path(path).expanduser())


def read_table(source: Any, options: ReadOptions, kinds: Mapping[str, Kind] | None = None) -> Table:
    """Read a table to learn from; rows without a label are left out.

    Args:
        source: a path, a DataFrame, a list of dicts or a dict of columns.
        options: the label, and what else the user says.
        kinds: by name, exactly the features to read. None takes all columns and guesses their
            kinds; identifiers are then left out, and so are texts and images beside others.

    Raises:
        TaskError: it is unreadable, ragged, ambiguous or beyond a limit, or lacks a column.
    """
    name = _name_of(source)
    with _errors_of(name):
        names = [*([options.label] if options.label else []), *(kinds or ())]
        grid, options = _read_source(source, limits.expecting(names), options, kinds)
        table = _Reading(grid, options, kinds, _locator(source, options)).table(name)
        if not table.features and kinds is None:
            left_out = [f"{column} is {reason}" for column, reason in table.left_out.items()]
            why = listed(left_out) or "there is only the label"
            if {identifiers.IDENTIFIER, identifiers.FILE_NAMES} & {*table.left_out.values()}:
                why += "; --kind COLUMN=text learns from short texts, =image from the files named"
            raise ConfigError(f"it has no column to learn from: {why}")
        if kinds is None:
            table = replace(table, notes=(*table.notes, *merged_spellings(table)))
        leaks = (f"{name}: {warning}" for warning in leak_warnings(table))
        return replace(table, warnings=tuple(map(printable, (*table.warnings, *leaks))))


def read_for_prediction(
    source: Any, kinds: Mapping[str, Kind], options: ReadOptions | None = None
) -> tuple[Table, Cells]:
    """Read the rows to predict; a label is not needed, and no row is left out for lack of one.

    Args:
        source: as for `read_table`, a single row as a dict, or CSV in an `io.BytesIO`.
        kinds: by name, the model's features.
        options: how to read; what they say about the label is not used.

    Returns:
        The features, and the source's own cells of the same rows.

    Raises:
        TaskError: as `read_table`.
    """
    name = _name_of(source)
    options = replace(options or ReadOptions(), label=None, group=None)
    with _errors_of(name):
        expected = replace(limits.expecting(kinds), keeps_doubtful_rows=True)
        grid, options = _read_source(source, expected, options, kinds)
        missing = Header(grid.header, is_strict=False).missing(options.missing, options.not_missing)
        skip_rows_without_data(grid, kinds, missing, options.trained)
        options.check_rows(len(grid.row_numbers))
        shown = [at for at in range(len(grid.header)) if not _is_padding(grid, at)]
        header = tuple(grid.header[at] for at in shown)
        columns = tuple(grid.columns[at] for at in shown)
        if grid.files is not None:
            header, columns = (FILE, *header[1:]), (grid.files, *columns[1:])
        reading = _Reading(grid, options, kinds, _locator(source, options))
        table = reading.table(name)
    return table, Cells(header, columns, grid.separator or ",", reading.decimal)


def _name_of(source: Any) -> str:
    return Path(source).absolute().name if isinstance(source, str | os.PathLike) else "the table"


def _is_images(source: Any) -> bool:
    """Whether a source is a folder, or the file of one image."""
    if not isinstance(source, str | os.PathLike):
        return False
    name = os.fspath(source)
    if os.path.isdir(name) or media.is_image_name(name):
        return True
    return not has_table_ending(name) and media.holds_image(Path(name))


def _locator(source: Any, options: ReadOptions) -> files.Locator:
    if options.is_request:
        return files.inline
    if _is_images(source):
        return (Path(source) if os.path.isdir(source) else Path(source).parent).joinpath
    if options.image_folder is not None:
        return files.within(Path(options.image_folder).expanduser())
    if isinstance(source, str | os.PathLike):
        return files.within(Path(source).parent)
    return Path  # the rows of a program may name any file


@contextmanager
def _errors_of(name: str) -> Iterator[None]:
    try:
        yield
    except CellError as error:
        raise TaskError(printable(f"{name}, {error}")) from None
    except ConfigError as error:
        raise TaskError(printable(f"{name}: {error}")) from None


def _read_source(
    source: Any, expected: Expected, options: ReadOptions, kinds: Mapping[str, Kind] | None
) -> tuple[Grid, ReadOptions]:
    """The cells, and the options with what the source itself says."""
    if _is_images(source):
        return read_folder(Path(source), expected, options, kinds)
    if isinstance(source, str | os.PathLike):
        grid = read_file(Path(source), expected, options)
    elif isinstance(source, io.BytesIO):
        source.seek(0)  # a model with optional columns reads it twice
        grid = read_csv(source, expected, options.encoding)
    else:
        grid = read_objects(source, expected)
    if not len(grid.row_numbers):
        raise ConfigError("it has no data rows")
    if options.is_private and not (options.encoding or (grid.encoding or "utf").startswith("utf")):
        raise ConfigError(f"it seems not to be UTF-8; {PRIVATE_HINT} --encoding {grid.encoding}")
    return grid, options


def _is_padding(grid: Grid, index: int) -> bool:
    """Whether a column has neither a name nor a value, as after a separator at the end of rows."""
    return not grid.header[index] and not any(map(str.strip, grid.columns[index]))


def _has_paths(column: Field, kind: Kind | None) -> bool:
    """Whether a column names images, even if they are not learnt from."""
    return kind == "image" or (kind is None and column.look == "category" and names_images(column))


def _without_images(table: Table) -> dict[int, str]:
    """The rows that have no image, if the model reads nothing else; as `Table.unreadable`."""
    columns = table.features.values()
    if {column.kind for column in columns} != {"image"}:
        return {}
    is_empty = np.all([column.is_missing for column in columns], axis=0)
    return {number: f"row {number} has no image" for number in table.row_numbers[is_empty].tolist()}


class _Reading:
    """Turns a grid into a table, and empties the grid on the way to save memory."""

    def __init__(
        self,
        grid: Grid,
        options: ReadOptions,
        kinds: Mapping[str, Kind] | None,
        locate: files.Locator,
    ) -> None:
        self._grid = grid
        self._options = options
        self._header = Header(grid.header, is_strict=kinds is None)
        self._is_guessing = kinds is None
        self._label_at = None
        if options.label is not None:
            self._label_at = self._header.index(options.label, "for --label")
        self._missing = self._header.missing(options.missing, options.not_missing)
        self._kinds = self._header.kinds(options.kind)
        self._given = set(self._kinds)  # by the user; a spec adds further kinds
        self._left_out: dict[str, str] = {}
        self._sifts: list[tuple[str, Sift, Field]] = []
        self._warnings = list(grid.warnings)
        self._group_at = None
        # images may bring their subjects along
        self._awaits_subjects = options.group == SUBJECT and SUBJECT not in self._header.keys
        if options.group and not self._awaits_subjects:
            self._group_at = self._header.index(options.group, "for --group")
        chosen = self._choose(kinds)
        self._fields = {at: self._field(at) for at in chosen}
        self._identifiers = {at: self._field(at) for at in self._named_identifiers()}
        self._persons = {at: self._field(at) for at in self._named_persons()}
        fields = [*self._fields.values()]
        if self._label_at is not None:
            fields.append(self._field(self._label_at))
        self._converter = Converter.of(fields, options, grid.separator)
        self._converter.locate = locate

    @property
    def decimal(self) -> str:
        """The decimal mark of the source, for an output in its style."""
        marks = self._converter.marks
        is_comma = not marks and self._grid.separator == ";"
        trained = self._options.trained
        usual = (trained.is_decimal_given and trained.decimal) or ("," if is_comma else ".")
        return self._options.decimal or (min(marks) if len(marks) == 1 else usual)

    def table(self, source: str) -> Table:
        rows = len(self._grid.row_numbers)
        label = None if self._label_at is None else self._label(self._label_at)
        self._grid.columns.clear()
        found = self._features()
        self._warnings += self._converter.warnings
        notes = [*self._grid.notes, *self._converter.notes]
        if not (encoding := self._grid.encoding or "utf").startswith("utf"):
            notes.insert(0, f"the text was read as {encoding}; --encoding names another encoding")
        if identifiers.IDENTIFIER in self._left_out.values():
            notes.append(
                "--kind COLUMN=number, =category or =text keeps a column that was left out"
            )
        warnings = tuple(f"{source}: {warning}" for warning in self._warnings)
        numbers = self._grid.row_numbers
        groups = self._groups()
        table = Table(source, numbers, found, label, self._left_out, tuple(notes), warnings, groups)
        table = replace(table, spelling=self._converter.spelling, units=self._converter.units)
        if label is None:
            return replace(table, unreadable=_without_images(table) | self._converter.unreadable)
        table = replace(table, unlabelled=rows - len(numbers))
        if self._grid.sides is not None:
            table = replace(table, sides=self._grid.sides[numbers - 1], layout=self._grid.layout)
        persons = Persons(self._persons.values(), numbers, self._given, self._options)
        for key, sift, field in self._sifts:
            table = sift(table, key, field, self._options)
        if self._awaits_subjects and not table.groups:
            self._header.index(SUBJECT, "for --group")  # raises
        table = persons.marked(table)
        is_guessing = self._is_guessing and self._options.follows(Rule.PERSONAL_COLUMNS)
        return persons.without_aliases(table) if is_guessing else table

    def _features(self) -> dict[str, Column]:
        found: dict[str, Column] = {}
        claimed: dict[int, tuple[Kind, Field]] = {}
        path_parts = self._path_parts()
        for at in list(self._fields):
            field = self._fields.pop(at)
            key = self._header.keys[at]
            if key in self._kinds:
                column: Column | str = self._convert(key, self._kinds[key], field)
            else:
                column = features.guess(field, self._converter)
            if not isinstance(column, str):
                if at in path_parts and self._withholds(key, field):
                    self._left_out[field.name] = identifiers.FILE_NAMES
                else:
                    found[key] = column
                continue
            self._left_out[field.name] = column
            if kind := next((name for name, one in KINDS.items() if one.claims(field, column)), ""):
                claimed[at] = kind, field
            is_naming = column in (identifiers.IDENTIFIER, identifiers.FILE_NAMES)
            if is_naming and self._options.group is None:
                self._identifiers.setdefault(at, field)
        # a text beside images is a note like any other, and may hold names or the label
        images = [at for at, (kind, _) in claimed.items() if kind == "image"]
        for at in [] if found else images or list(claimed):
            kind, field = claimed.pop(at)
            del self._left_out[field.name]
            self._identifiers.pop(at, None)
            found[self._header.keys[at]] = self._convert(self._header.keys[at], kind, field)
        self._point_out(list(claimed.values())[:_CLAIMS_NOTED], found.values())
        return found

    def _path_parts(self) -> set[int]:
        """The places of the columns that would publish a part of the images' paths."""
        if self._label_at is None or self._options.is_for_score:
            return set()
        kinds = {at: self._kinds.get(self._header.keys[at]) for at in self._fields}
        images = [at for at, one in self._fields.items() if _has_paths(one, kinds[at])]
        others = [at for at in kinds if at not in images and kinds[at] != "text"]
        if not (images and others):
            return set()
        paths = ImagePaths([self._fields[at] for at in images], self._converter.locate)
        return {at for at in others if paths.are_repeated_in(self._fields[at])}

    def _withholds(self, key: str, part: Field) -> bool:
        """Decide on a part of the paths, and say so; the user, a spec or an old run may want it."""
        seen = f"{quoted(part.name)} repeats a part of the images' paths"
        if key not in self._kinds and self._options.follows(Rule.PATH_PARTS):
            option = part.option("--kind", part.look)
            self._converter.notes.append(f"{seen}, so it stays here; {option} learns from it")
            return True
        if not self._options.is_private:
            self._warnings.append(
                f"{seen}, and the frequent values of a feature are published; if they name "
                f"persons, give --ignore {shell.quote(part.name)}"
            )
        return False

    def _point_out(self, claimed: list[tuple[Kind, Field]], found: Collection[Column]) -> None:
        """Say how to use what was left out; urgently if the rest, being constant, is of no use."""
        options = [field.option("--kind", kind) for kind, field in claimed]
        if options and all(one.is_missing.all() or np.ptp(one.bits()) == 0 for one in found):
            options += [f"--ignore {shell.quote(one.name)}" for one in found]
            why = "its features are the same in every row, so nothing is learnt"
            self._warnings.append(f"{why}; give {' '.join(options)}")
            return
        for option, (kind, _) in zip(options, claimed, strict=True):
            self._converter.notes.append(f"{option} learns from its {KINDS[kind].plural} too")

    def _convert(self, key: str, kind: Kind, field: Field) -> Column:
        if (sift := KINDS[kind].sift) is not None:
            self._sifts.append((key, sift, field))
        return KINDS[kind].convert(field, self._converter)

    def _named_identifiers(self) -> list[int]:
        """The places of the columns that may say, by their name, which rows belong together."""
        if self._label_at is None or self._options.group is not None:
            return [] if self._group_at is None else [self._group_at]
        return [
            at
            for at, name in enumerate(self._grid.header)
            if at != self._label_at and (identifiers.names_identifier(name) or self._is_group(name))
        ]

    def _named_persons(self) -> list[int]:
        """The places of the columns that may say whose a row is, whether or not they are used."""
        names = () if self._label_at is None else self._grid.header
        return [
            at
            for at, name in enumerate(names)
            if at != self._label_at and identifiers.names_person(name)
        ]

    def _is_group(self, name: str) -> bool:
        known = self._options.group or self._options.earlier_group
        return known is not None and name_key(name) == name_key(known)

    def _groups(self) -> tuple[Groups, ...]:
        found = []
        while self._identifiers:
            _, field = self._identifiers.popitem()
            read = read_groups if self._is_group(field.name) else repeating_identifier
            if self._left_out.get(field.name) == identifiers.FILE_NAMES:
                read = repeating_files
            if (groups := read(field)) is not None:
                found.append(groups)
        return likeliest_first(found)

    def _choose(self, kinds: Mapping[str, Kind] | None) -> list[int]:
        """Return the places of the features, and note why the other columns are left out."""
        header = self._header
        ignored = header.ignored(self._options.ignore)
        if self._label_at is not None and header.keys[self._label_at] in ignored:
            raise ConfigError(
                f"{quoted(str(self._options.label))} is the label; do not --ignore it"
            )
        if self._group_at is not None and self._group_at == self._label_at:
            raise ConfigError(
                f"{quoted(str(self._options.label))} is the label; --group names another column"
            )
        header.require(kinds or (), "for the model")
        wanted = set()
        for name, kind in (kinds or {}).items():
            at = header.index(name, "for the model")
            self._kinds[header.keys[at]] = kind
            wanted.add(at)
        chosen = []
        for at, name in enumerate(self._grid.header):
            if at == self._label_at or _is_padding(self._grid, at):
                continue
            if at == self._group_at:
                self._left_out[name] = "the group"
            elif at in wanted:
                chosen.append(at)
            elif not header.keys[at]:
                self._left_out[f"column {at + 1}"] = "without a name"
            elif at in self._grid.of_groups:
                continue
            elif header.keys[at] in ignored:
                self._left_out[name] = "ignored"
            elif kinds is not None:
                self._left_out[name] = "not in the spec"
            else:
                chosen.append(header.index(name, ""))
        return chosen

    def _field(self, at: int) -> Field:
        grid = self._grid
        key = self._header.keys[at]
        missing = self._missing[key]
        if self._kinds.get(key) == "category" or at == self._label_at:
            missing = missing.without_levels(partial(self._options.trained.has_level, key))
        is_category = at in grid.categories
        return Field(grid.header[at], grid.columns[at], grid.row_numbers, missing, is_category)

    def _label(self, at: int) -> Numbers | Categories:
        options = self._options
        kind = _KIND_OF_TASK.get(options.task) or self._kinds.get(self._header.keys[at])
        if options.negative and kind == "number":
            raise ConfigError("--negative needs classes, but the label is said to be a number")
        field = self._field(at)
        label = read_label(field, "category" if options.negative else kind, self._converter)
        if label.is_missing.all():
            problem = f"the label {quoted(label.name)} has no value in any row"
            raise ConfigError("; ".join([problem, *self._grid.warnings]))
        if isinstance(label, Categories):
            label = self._classes(label)
        if label.is_missing.any():
            self._drop_rows(~label.is_missing)
            if isinstance(label, Categories):
                self._note_lost_class(field, label)
            label = label.take(np.flatnonzero(~label.is_missing))
        return label

    def _classes(self, label: Categories) -> Categories:
        levels = listed([quoted(level) for level in label.levels])
        if self._options.negative:
            given = label
            label, unseen = two_classes(given, self._options.negative)
            positive = np.unique(given.codes[label.codes == 1]).tolist()
            if positive:
                names = listed([quoted(given.levels[code]) for code in positive])
                self._grid.notes.append(f"positive stands for {names}")
            if unseen:
                self._warnings.append(
                    f"no row has the label {quoted(unseen[0])} that --negative names; "
                    f"{quoted(label.name)} has {levels}"
                )
        elif len(label.levels) == 1:
            self._warnings.append(f"every row has the same label, {levels}")
        if alike := look_alike(label):
            self._warnings.append(
                f"{quoted(alike[0])} and {quoted(alike[1])} are two classes; if they mean the "
                "same, write them alike"
            )
        return label

    def _note_lost_class(self, field: Field, label: Categories) -> None:
        texts = (
            field.cells[row].strip() for row in np.flatnonzero(label.is_missing)[:1000].tolist()
        )
        usual = Missing()
        lost = next((text for text in texts if text.isalpha() and usual.is_blank(text)), None)
        if lost is not None:
            self._grid.notes.append(
                f"the label {quoted(lost)} counts as missing; if it is a class, give "
                f"{field.option('--not-missing', lost)}"
            )

    def _drop_rows(self, is_kept: NDArray[np.bool_]) -> None:
        grid = self._grid
        dropped = grid.row_numbers[~is_kept]
        grid.notes.append(
            f"rows without a label were left out: {len(dropped):,}, the first is row {dropped[0]}"
        )
        grid.columns.clear()
        grid.row_numbers = grid.row_numbers[is_kept]
        for fields in (self._fields, self._identifiers, self._persons):
            for at, field in fields.items():
                cells = field.cells.select(is_kept)
                fields[at] = replace(field, cells=cells, row_numbers=grid.row_numbers)
