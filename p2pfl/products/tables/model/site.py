"""One site's table: read, summarized, split, and read again when its file changes."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, fields, replace
from functools import cached_property
from pathlib import Path
from threading import Thread
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pydantic import ValidationError

from p2pfl.config import TableConfig
from p2pfl.config.configuring import explain
from p2pfl.errors import TaskError
from p2pfl.learning.numpy_learner import Floats
from p2pfl.product_loader import is_folder
from p2pfl.products.tables.cells.editions import EDITION
from p2pfl.products.tables.cells.embedders import Embedders
from p2pfl.products.tables.cells.options import ReadOptions, Trained
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.table import (
    Categories,
    Column,
    Kind,
    Numbers,
    Table,
    level_key,
    name_key,
)
from p2pfl.products.tables.model import holdout, split
from p2pfl.products.tables.model.encoding import Encoder
from p2pfl.products.tables.model.history import RowHistory
from p2pfl.products.tables.model.memory import RowMemory, save_memory
from p2pfl.products.tables.model.network import Targets
from p2pfl.products.tables.reading.folder import CLASS, FolderWatch
from p2pfl.products.tables.reading.reading import read_table
from p2pfl.products.tables.spec.outline import check_classes, outlined_summary
from p2pfl.products.tables.spec.reasons import revisable, taken_for_names
from p2pfl.products.tables.spec.spec import NumberLabel, Spec
from p2pfl.products.tables.spec.spec_file import read_spec
from p2pfl.products.tables.spec.summary import Summary, summarize
from p2pfl.support import shell
from p2pfl.support.atomic_write import FileWatch
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_UNKNOWN = -1
_TARGET_MAX = 1e6
_CHANGES_UNREAD_MAX = 30
"""A file that is written to all the time is read without waiting for it to rest."""
_CACHED_INPUTS_MAX = 1 << 24

type _Read = tuple[Table, holdout.Hashes]


@dataclass(frozen=True, eq=False)
class Examples:
    """A site's rows as a spec sees them.

    Attributes:
        targets: (rows,) what the model is to give for each.
        train, held_out: row indices; rows of a class that the spec lacks are in neither, nor
            are held-out rows that no figure may cover yet (`RowHistory.is_scored`).
        hashes: (rows,) of the rows, the same under every spec.
    """

    table: Table
    encoder: Encoder
    targets: Targets
    train: NDArray[np.intp]
    held_out: NDArray[np.intp]
    hashes: holdout.Hashes

    def inputs(self, rows: NDArray[np.intp]) -> Floats:
        """(n,) row indices -> (n, inputs); a small table is encoded only once."""
        if self.table.rows * self.encoder.inputs > _CACHED_INPUTS_MAX:
            return self.encoder.encode(rows)
        return self._all_inputs[rows]

    @cached_property
    def _all_inputs(self) -> Floats:
        return self.encoder.encode(np.arange(self.table.rows))

    @cached_property
    def tested(self) -> People:
        """Whose the held-out rows are."""
        return self.table.people.take(self.held_out)

    @cached_property
    def truth(self) -> NDArray[Any]:
        """The held-out rows' classes, or their label in its own unit."""
        label = self.table.label
        return (label.values if isinstance(label, Numbers) else self.targets)[self.held_out]


def read_options(config: TableConfig) -> ReadOptions:
    """The keys of a configuration that say how to read a file."""
    given = config.model_dump(include={field.name for field in fields(ReadOptions)})
    return ReadOptions(**given, embedders=Embedders(config))


def options_under(spec: Spec, options: ReadOptions, *, is_pinned: bool) -> ReadOptions:
    """Return the options with what a spec says of the label, the levels and the backbones."""
    if is_pinned:
        options = replace(options, trained=Trained(has_level=spec.lists_level))
    return replace(
        options,
        label=options.label or spec.label.name,
        task="classification" if spec.classes else "regression",
        negative=options.negative or spec.negative,
        pins=spec.backbones,
    )


class Site:
    """Reads a site's table.

    Args:
        source: a file, a folder of images, a DataFrame or a list of dicts.
        config: how to read it.
        name: of the site.
        pinned: the spec that says what the columns are; without one they are guessed.
        is_private: nothing about one row may then depend on the others.
        earlier: how the run held out rows before this start.
        memory: of the rows of earlier starts.
        classes: those of the model that the run has stored.
        adopted: that of the last start; a column that is ignored now is not taken over.
        embedders: are used in place of those that `config` names.

    Attributes:
        table: as it was read last.
        outline: of a study; it says what the columns are, and no other's name is published.
        split: which rows are held out together.
        split_warnings: of rows that belong together and lie on both sides all the same.
        summary: follows the table once the rows of `CELL_ROWS` people have changed, so that two
            summaries do not give one of them away.
        adopted: the kinds of the columns that `table` leaves out and the summary and the examples
            have, by name; see `adopt`.

    Raises:
        TaskError: the table cannot be used.
    """

    def __init__(
        self,
        source: Any,
        config: TableConfig,
        *,
        name: str = "",
        pinned: Spec | None = None,
        is_private: bool = False,
        earlier: split.Split | None = None,
        memory: RowMemory | None = None,
        classes: tuple[str, ...] = (),
        adopted: Mapping[str, Kind] | None = None,
        embedders: Embedders | None = None,
    ) -> None:
        self.config = config
        self.pinned = pinned
        self.outline = None if config.outline is None else read_spec(Path(config.outline))
        self._source = source
        self._name = name
        self._is_private = is_private
        agreed = pinned or self.outline
        self.options: ReadOptions = replace(
            read_options(config),
            embedders=embedders or Embedders(config),
            is_private=is_private,
            edition=earlier.edition if earlier else EDITION,
            earlier_group=earlier.group if earlier else None,
            earlier_layout=earlier.layout if earlier else "",
            classes=agreed.classes if agreed else classes,
        )
        self._watch: FileWatch | None = None
        if is_folder(source):
            self._watch = FolderWatch(Path(source))
            if config.label is None and pinned is None:
                self.options = replace(self.options, label=CLASS)
        elif isinstance(source, str | os.PathLike):
            self._watch = FileWatch(Path(source))
        self._changes_unread = 0
        self._reading: Future[_Read] | None = None
        table, hashes = self._read()
        self.adopted = {
            name: kind for name, kind in (adopted or {}).items() if name in revisable(table)
        }
        self._untold_adoption = ""
        if pinned is None:
            _check_texts(config, table)
            table = replace(table, warnings=(*table.warnings, *_unused_models(config, table)))
        self.split = split.choose_split(
            table, config.group, earlier, pinned if is_private else None
        )
        self.options = replace(
            self.options, earlier_group=self.split.group, earlier_layout=self.split.layout
        )
        self._state_dir: Path | None = None
        memory = memory or RowMemory(RowHistory(share=config.holdout))
        history, changes = self._resumed(memory.history, table, hashes, earlier)
        self.split_warnings = self._leaks(table, is_resumed=earlier is not None)
        self._latest = self._explained(table, history.is_held_out, changes), hashes, history
        self.summary = self._summarize(self.table)
        self._summarized = holdout.with_labels(table, hashes), table.people
        if memory.summary is not None and memory.stands_for(self.summary, *self._summarized):
            names = {"left_out": self.summary.left_out, "reasons": self.summary.reasons}
            self.summary = memory.summary.model_copy(update=names)
            self._summarized = memory.summarized, memory.people
            if not memory.summarized.size:
                log.warning(
                    "the rows of the published statistics are not known, so those stay until the "
                    "number of rows differs by %d; new ones could give a few rows away",
                    CELL_ROWS,
                )
        if pinned is None and not is_folder(source):
            # they were perhaps taken for lack of others, and must stay when a column is added
            embedded = (f"{one.name}={one.kind}" for one in self.summary.columns if one.backbone)
            kinds = dict.fromkeys((*config.kind, *embedded))
            self.options = replace(self.options, kind=tuple(kinds))

    @property
    def table(self) -> Table:
        """The table as it was read last."""
        return self._latest[0]

    @property
    def history(self) -> RowHistory:
        """Which of its rows it has trained on, and which it holds out."""
        return self._latest[2]

    @property
    def is_embedded(self) -> bool:
        """Whether it learns from images or texts."""
        return any(column.backbone for column in self.summary.columns)

    def remember_in(self, state_dir: Path) -> None:
        """Store the memory of the rows for the next start, now and whenever they change."""
        if state_dir != self._state_dir:
            self._state_dir = state_dir
            self._remember()

    def refresh(self) -> str:
        """Read the file again if it changed, and has rested since the last call; say what is new.

        Images and texts are embedded in a thread, so that training goes on; a later call has them.

        Raises:
            TaskError: it cannot be used; the previous table stays.
        """
        if news := self._untold_adoption:
            self._untold_adoption = ""
            self.summary = self.summary.model_copy()  # the examiner takes new examples with it
            return news
        if self._reading is None and self._is_due():
            self._reading = Future()
            if self.is_embedded:
                Thread(target=self._read_into, args=[self._reading], daemon=True).start()
            else:
                self._read_into(self._reading)
        if self._reading is None or not self._reading.done():
            return ""
        read, self._reading = self._reading, None
        if self.outline is not None and isinstance(error := read.exception(), TaskError):
            # Members can read what is raised here, and the reason may quote cells or other columns.
            log.warning("%s", error)
            raise TaskError("the changed data do not fit the study")
        table, hashes = read.result()
        new = int(np.isin(hashes, self._latest[1], assume_unique=True, invert=True).sum())
        gone = self.table.rows + new - table.rows
        warned = self.table.warnings
        if self.pinned is None and self.outline is None:
            _check_new_folders(self.table, table)
        self._take(table, hashes)
        counts = f"{table.rows:,} rows, {new:,} new, {gone:,} gone"
        if not self.is_embedded and self.outline is None:
            return f"{table.source} was read again: {counts}"
        for warning in (one for one in table.warnings if one not in warned):
            log.warning("%s", warning)
        return f"the data were read again: {counts}"  # this is public, and names no file

    def read_column(self, name: str, kind: Kind) -> tuple[Column, People]:
        """Read a column that was left out, and whose its rows are; those that have a label.

        Raises:
            TaskError: it cannot be read as that kind.
        """
        table = read_table(self._source, self.options, {name: kind})
        return table.features[name_key(name)], table.people

    def adopt(self, name: str, kind: Kind) -> None:
        """Learn from a column that was left out by a guess; no row changes its side by that.

        Raises:
            TaskError: it cannot be read as that kind.
        """
        self.summary = self._summarize(self._with_columns(self.table, {name: kind}))
        self.adopted = self.adopted | {name: kind}
        self._summarized = holdout.with_labels(self.table, self._latest[1]), self.table.people
        self._remember()
        self._untold_adoption = f"'{name}' is learnt from now"

    def examples(self, spec: Spec) -> Examples:
        """The rows under a spec; the file is read again if the spec sees other kinds in it.

        Raises:
            TaskError: the table does not fit the spec.
        """
        is_read_again = self.pinned is None and not self._is_read_as(self.table, spec)
        if (is_read_again or self.adopted) and not self.is_embedded:
            self._catch_up()
        table, hashes, history = self._latest
        is_held_out, is_scored = history.is_held_out, history.is_scored
        if is_read_again:
            numbers = table.row_numbers
            table = self._read_as(spec, table)
            if table.rows != len(hashes):
                hashes = holdout.row_hashes(table)
                is_held_out = np.isin(table.row_numbers, numbers[is_held_out])
                is_scored = np.isin(table.row_numbers, numbers[is_scored])
        wanted = {(key, column.kind) for key, column in spec.features.items()}
        adopted = self.adopted.items()
        table = self._with_columns(
            table, {name: kind for name, kind in adopted if (name_key(name), kind) in wanted}
        )
        targets = targets_of(table, spec)
        is_known = targets != _UNKNOWN if spec.classes else np.ones(table.rows, bool)
        if not is_known.all():
            self._report_class(table, spec, np.flatnonzero(~is_known))
        train = np.flatnonzero(is_known & ~is_held_out)
        if not len(train):
            raise TaskError(f"{table.source} has no row left to train on; add rows, or --holdout 0")
        held_out = np.flatnonzero(is_known & is_scored)
        return Examples(table, Encoder(spec, table), targets, train, held_out, hashes)

    def _resumed(
        self,
        before: RowHistory,
        table: Table,
        hashes: holdout.Hashes,
        earlier: split.Split | None,
    ) -> tuple[RowHistory, list[str]]:
        """The history of this start, and warnings of what has changed since the last one."""
        share, warnings = self.config.holdout, []
        if earlier is not None and not before.has_rows:
            # The last start kept no history, so it is taken to have had the same rows.
            before = replace(before, is_partial=True).updated(table, hashes, earlier, before.share)
            if change := split.change(earlier, self.split, table):
                before = before.doubted()
                warnings.append(change)
        history = before.updated(table, hashes, self.split, share)
        if history.is_doubtful and not warnings:
            warnings.append(split.DOUBT)
        is_regrouped = earlier is not None and earlier.group != self.split.group
        if before.has_rows and (share != before.share or is_regrouped or table.sides is not None):
            drawn = self.split.is_held_out(table, hashes, share)
            if np.count_nonzero(drawn) > np.count_nonzero(history.is_held_out):
                warnings.append(split.too_late(history.is_held_out, drawn))
        return history, warnings

    def _take(self, table: Table, hashes: holdout.Hashes) -> None:
        """Go on with a table that was read again."""
        labelled = holdout.with_labels(table, hashes)
        published = RowMemory(self.history, self.summary, *self._summarized)
        if published.changed_people(labelled, table.people) >= CELL_ROWS:
            self.summary = self._summarize(table)
            self._summarized = labelled, table.people
        before = self.history
        self._latest = table, hashes, before.updated(table, hashes, self.split, self.config.holdout)
        self._remember()
        warnings = [split.DOUBT] if self.history.is_doubtful and not before.is_doubtful else []
        if not self.split_warnings:
            self.split_warnings = self._leaks(table, is_resumed=True)
            warnings += self.split_warnings
        for warning in warnings:
            log.warning("%s: %s", table.source, printable(warning))

    def _catch_up(self) -> None:
        """Take a change of the file at once, so that a second reading finds the same rows."""
        if self._watch is not None and (self._watch.has_changed() or self._changes_unread):
            self._changes_unread = 1  # `refresh` is still to tell of it
            self._take(*self._read())

    def _remember(self) -> None:
        if self._state_dir is not None:
            save_memory(self._state_dir, RowMemory(self.history, self.summary, *self._summarized))

    def _with_columns(self, table: Table, kinds: Mapping[str, Kind]) -> Table:
        """The table with these of the columns that it has left out, read from the file again."""
        kinds = {name: kind for name, kind in kinds.items() if name in table.left_out}
        if not kinds:
            return table
        more = read_table(self._source, self.options, kinds)
        if not np.array_equal(more.row_numbers, table.row_numbers):
            if not np.isin(table.row_numbers, more.row_numbers).all():
                raise TaskError(f"{table.source} has changed while it was read")
            more = more.take(np.flatnonzero(np.isin(more.row_numbers, table.row_numbers)))
        left_out = {name: why for name, why in table.left_out.items() if name not in kinds}
        return replace(table, features={**table.features, **more.features}, left_out=left_out)

    def _is_due(self) -> bool:
        if self._watch is not None and self._watch.has_changed():
            self._changes_unread += 1
            if self._changes_unread < _CHANGES_UNREAD_MAX:
                return False
        changes, self._changes_unread = self._changes_unread, 0
        return changes > 0

    def _read_into(self, result: Future[_Read]) -> None:
        try:
            result.set_result(self._read())
        except Exception as error:  # `refresh` raises it
            result.set_exception(error)

    def _leaks(self, table: Table, *, is_resumed: bool) -> list[str]:
        if self.config.holdout == 0:
            return []
        is_given = self.config.group is not None
        return list(split.leaks(self.split, table, is_given=is_given, is_resumed=is_resumed))

    def _explained(self, table: Table, is_held_out: NDArray[np.bool_], changes: list[str]) -> Table:
        """The table, with the notes and warnings on its hold-out."""
        if self.config.holdout == 0:
            return table
        note = split.note(self.split, table, is_given=self.config.group is not None)
        warnings = [*self.split_warnings, *changes]
        if note and not is_held_out.any() and not changes:
            warnings.append(
                "no group is held out, so there is no score; give a larger --holdout"
                if self.split.sides(table) is None
                else "no image is held out, so there is no score; add a folder val/, or give the "
                "node the folder for training itself"
            )
        elif is_held_out.sum() < CELL_ROWS and not changes and _has_media(table):
            warnings.append(
                f"only {is_held_out.sum()} of {table.rows:,} rows are held out, and a report needs "
                f"{CELL_ROWS} for this site's score; bring more, or give a larger --holdout"
            )
        elif table.people.ids and not (self._is_private or table.people.are_enough(is_held_out)):
            warnings.append(
                f"only {table.people.told(is_held_out)} are held out, and a report needs "
                f"{CELL_ROWS} for this site's score; bring more, or give a larger --holdout"
            )
        named = (printable(f"{table.source}: {warning}") for warning in warnings)
        notes = (*table.notes, note) if note else table.notes
        return replace(table, notes=notes, warnings=(*table.warnings, *named))

    def _read(self) -> _Read:
        spec = self.pinned or self.outline
        table = read_table(self._source, self.options) if spec is None else self._read_as(spec)
        if self.outline is not None:
            check_classes(self.outline, table)
        if self._is_private:
            return table, holdout.row_hashes(table, with_label=True, spec=self.pinned)
        return table, holdout.row_hashes(table)

    def _read_as(self, spec: Spec, guessed: Table | None = None) -> Table:
        """Read the spec's columns, but for ignored ones and optional ones that are not there."""
        options = options_under(spec, self.options, is_pinned=self.pinned is not None)
        skipped = set(map(name_key, options.ignore))
        if guessed is not None:  # the spec is a peer's
            skipped |= spec.backbones.keys() - guessed.features.keys()
            skipped |= set(map(name_key, taken_for_names(guessed)))  # unless they are adopted
        if (
            guessed is not None
            and (group := name_key(self.split.group or "")) not in guessed.features
        ):
            skipped.add(group)  # another site has it in the spec, but its values stay here
        if optional := {key for key, column in spec.features.items() if column.optional}:
            found = guessed or read_table(self._source, options)
            pinned_here = () if guessed else map(name_key, found.left_out)
            skipped |= optional - {*found.features, *pinned_here}
        kinds = {name: kind for name, kind in spec.kinds.items() if name_key(name) not in skipped}
        return read_table(self._source, options, kinds)

    def _is_read_as(self, table: Table, spec: Spec) -> bool:
        is_label = table.label is not None and table.label.kind == spec.label.kind
        if not is_label or (spec.negative and not self.options.negative):
            return False
        return all(
            table.features[key].kind == column.kind if key in table.features else column.optional
            for key, column in spec.features.items()
        )

    def _summarize(self, table: Table) -> Summary:
        negative = self.options.negative or (self.pinned.negative if self.pinned else ())
        try:
            summary = summarize(self._with_columns(table, self.adopted), self._name, negative)
        except ValidationError as error:
            raise TaskError(explain(error, Summary, f"the summary of {table.source}")) from None
        return summary if self.outline is None else outlined_summary(self.outline, summary)

    def _report_class(self, table: Table, spec: Spec, rows: NDArray[np.intp]) -> None:
        """Raises `TaskError` if the spec is pinned here; another spec may yet get the class."""
        assert isinstance(table.label, Categories)
        found = table.label.levels[table.label.codes[rows[0]]]
        problem = (
            f"{table.source}, row {table.row_numbers[rows[0]]}: '{table.label.name}' is '{found}', "
            f"but the spec has the classes {', '.join(spec.classes)}"
        )
        if self.pinned is not None:
            raise TaskError(f"{problem}; add it there at every site, or correct the file")
        log.warning("%s; %d such rows are left out until it has theirs", problem, len(rows))


def _check_new_folders(before: Table, table: Table) -> None:
    """Nobody has seen their names in the banner, and they are sent as classes.

    Raises:
        TaskError: one may be a person's, which was put beside the classes by mistake.
    """
    if not (table.layout and isinstance(before.label, Categories)):
        return
    label = table.label
    assert isinstance(label, Categories)
    counts = table.people.counts(label.codes, len(label.levels))
    new = sorted({*label.levels} - {*before.label.levels})
    if few := [name for name in new if counts[label.levels.index(name)] < CELL_ROWS]:
        raise TaskError(
            f"the new folder '{printable(few[0])}' has fewer than {CELL_ROWS} people, and its name "
            "would be sent as a class; move it, or restart the node if it is one"
        )
    if new:
        names = printable(", ".join(new))
        log.warning("the names of these new folders are sent as classes: %s", names)


def _has_media(table: Table) -> bool:
    return any(column.kind in ("image", "text") for column in table.features.values())


def _check_texts(config: TableConfig, table: Table) -> None:
    """Raise `TaskError` if what `--text-model` seems meant for would be published as levels."""
    if config.text_model is None or any(one.kind == "text" for one in table.features.values()):
        return
    named = {name_key(one.rpartition("=")[0]) for one in config.kind}
    for key, column in table.features.items():
        if not isinstance(column, Categories) or key in named or config.outline:
            continue
        if any(len(level.split()) > 2 for level in column.levels):
            raise TaskError(
                printable(
                    f"{table.source}: --text-model is given, but '{column.name}' is read as a "
                    "category, whose frequent values are published; give --kind "
                    f"{shell.quote(f'{column.name}=text')}, or =category"
                )
            )


def _unused_models(config: TableConfig, table: Table) -> list[str]:
    """Warnings of a backbone that is named, though no column is of its kind."""
    kinds = {column.kind for column in table.features.values()}
    risk = ", since a category's frequent values are published" if "category" in kinds else ""
    return [
        f"{printable(table.source)}: --{kind}-model is given, but no column is read as {kind}; "
        f"name one with --kind COLUMN={kind}{risk}"
        for kind, model in (("image", config.image_model), ("text", config.text_model))
        if model is not None and kind not in kinds
    ]


def targets_of(table: Table, spec: Spec) -> Targets:
    """The label as the model learns it: a scaled quantity, or the number of a class."""
    label = spec.label
    if isinstance(label, NumberLabel):
        assert isinstance(table.label, Numbers)
        with np.errstate(over="ignore"):
            scaled = (table.label.values - label.mean) / label.deviation
        return scaled.clip(-_TARGET_MAX, _TARGET_MAX).astype(np.float32)
    assert isinstance(table.label, Categories)
    numbers = {level_key(name): at for at, name in enumerate(label.classes)}
    classes = np.array([numbers.get(key, _UNKNOWN) for key in table.label.keys], np.int64)
    return classes[table.label.codes]
