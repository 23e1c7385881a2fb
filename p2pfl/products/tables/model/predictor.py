"""Applies a table's trained model to new rows: what `p2pfl.load` returns."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import TableConfig
from p2pfl.config.configuring import from_mapping
from p2pfl.core.parameters import Vector, is_finite
from p2pfl.errors import ConfigError, StateError, TaskError
from p2pfl.ports import unpack_json
from p2pfl.products.tables.cells.editions import EDITION, OF_0_4
from p2pfl.products.tables.cells.embedders import Embedders
from p2pfl.products.tables.cells.options import ReadOptions, Trained
from p2pfl.products.tables.columns.table import Categories, Cells, Kind, Table, level_key, name_key
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.model.encoding import Encoder, bucket_blocks
from p2pfl.products.tables.model.learner import MEDIA, READING, SPELLING, UNITS
from p2pfl.products.tables.model.network import BUCKETS, Network
from p2pfl.products.tables.model.site import read_options
from p2pfl.products.tables.model.thresholds import chosen_classes, parse_thresholds
from p2pfl.products.tables.reading.reading import read_for_prediction, read_table
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.spec.spec_file import spec_of_model
from p2pfl.storage import state_files
from p2pfl.storage.model_file import SavedModel
from p2pfl.support.text import printable

log = logging.getLogger(__name__)

_BACKBONE_OPTIONS = ("image_model", "text_model", "backbones")
_UNTRAINED_SHARE = 1e-3
"""Of a column's largest bucket weight; a bucket that no row has reached stays near zero."""


class Predictor:
    """A trained model of a table, with all its preprocessing.

    Rows are given as a pandas DataFrame, a list of dicts, or the path of a table or of a folder of
    images. Columns are found by name, in any order and letter case; further ones are ignored.

    Attributes:
        label: the name of the column that it predicts.
        columns: the names of those that it reads.
        classes: in the order of `predict_proba`, as numbers if all are; empty for regression.
        spec: its preprocessing.
        weights: (d,) in the layout of `Network`.
        options: how its site has read its own table.
    """

    def __init__(self, spec: Spec, weights: Vector, options: ReadOptions | None = None) -> None:
        self.spec = spec
        self.label = spec.label.name
        self.columns = list(spec.kinds)
        self.classes = _typed(spec.classes)
        self._network = Network(spec)
        self.weights = weights
        self.options = options or ReadOptions()

    def __repr__(self) -> str:
        what = ", ".join(self.spec.classes) or "a number"
        return f"<Predictor of {self.label} ({what}) from {len(self.columns)} columns>"

    def predict(
        self, rows: Any, threshold: float | Mapping[Any, float] | None = None
    ) -> NDArray[Any]:
        """(n,) the likeliest class of each row, or the label in its own unit.

        Args:
            threshold: the probability from which on a class is named, as in `{"fraud": 0.05}`.
                A number alone is for the second of two classes.

        Raises:
            ConfigError: a threshold is no probability, or of no class.
            TaskError: a column is absent, or a cell cannot be read; the text names it.
        """
        if isinstance(threshold, Mapping):
            given = [f"{name}={value}" for name, value in threshold.items()]
        else:
            given = [] if threshold is None else [str(threshold)]
        thresholds = parse_thresholds(given, self.spec.classes)
        outputs = self._outputs_of(rows)
        return self.classes[chosen_classes(outputs, thresholds)] if self.spec.classes else outputs

    def predict_proba(self, rows: Any) -> NDArray[np.float64]:
        """(n, classes) the probability of each of `classes`.

        Raises:
            ConfigError: the model predicts a number.
            TaskError: as `predict`.
        """
        if not self.spec.classes:
            raise ConfigError(f"'{self.label}' is a number, and has no probabilities; use predict")
        return self._outputs_of(rows)

    def read(self, rows: Any, given: ReadOptions | None = None) -> tuple[Table, Cells]:
        """Read rows as the model's site read its own; `given` options take precedence.

        Raises:
            TaskError: as `predict`.
        """
        options = self._combined(given or ReadOptions())
        if isinstance(rows, Mapping) and not any(np.ndim(value) for value in rows.values()):
            rows = [rows]
        return read_for_prediction(rows, self._kinds_in(rows, options), options)

    def read_labelled(self, rows: Any, given: ReadOptions) -> Table:
        """As `read`, with the label; rows without one are left out.

        Raises:
            TaskError: as `predict`.
        """
        options = replace(
            self._combined(given),
            label=given.label or self.label,
            is_for_score=True,
            task="classification" if self.spec.classes else "regression",
            negative=self.spec.negative,
        )
        return read_table(rows, options, self._kinds_in(rows, options))

    def outputs(self, table: Table) -> NDArray[np.float64]:
        """For a table from `read`: (n, classes) probabilities, or (n,) numbers.

        They are NaN in the rows of `Table.unreadable`.
        """
        encoder = Encoder(self.spec, table)
        outputs = self._network.predict(self.weights, encoder, np.arange(table.rows))
        outputs[np.isin(table.row_numbers, list(table.unreadable))] = np.nan
        return outputs

    def load_backbones(self) -> None:
        """Fetch and load them now, and not for the first rows.

        Raises:
            ConfigError: one cannot be had.
        """
        for backbone in self.spec.backbones.values():
            self.options.embedders.pinned(backbone).load()

    def cautions(self, table: Table) -> list[str]:
        """Sentences on what in a table from `read` the model has hardly seen."""
        sentences = []
        for key, spec in self.spec.features.items():
            column = table.features.get(key)
            if column is None:
                sentences.append(f"there is no column '{spec.name}'; it counts as missing")
            elif isinstance(spec, CategorySpec) and spec.buckets:
                assert isinstance(column, Categories)
                is_untrained = self._untrained_buckets(key)[spec.bucket_of(column)]
                sentences.append(spec.unknown_levels(column, is_untrained))
            else:
                sentences.append(spec.caution(column, table.row_numbers))
        return list(filter(None, sentences))

    def _untrained_buckets(self, key: str) -> NDArray[np.bool_]:
        """(buckets,) of a column, whether training has left each where it began."""
        weights = self._network.layout.views(self.weights)[BUCKETS][bucket_blocks(self.spec)[key]]
        sizes = np.abs(weights).max(axis=1)
        return np.asarray(sizes <= _UNTRAINED_SHARE * sizes.max())

    def _kinds_in(self, rows: Any, options: ReadOptions) -> dict[str, Kind]:
        """The kinds of the model's columns, without the optional ones that the rows lack."""
        kinds = self.spec.kinds
        if optional := {column.name for column in self.spec.columns if column.optional}:
            required = {name: kind for name, kind in kinds.items() if name not in optional}
            header = read_for_prediction(rows, required, options)[1].header
            present = set(map(name_key, header))
            kinds = required | {name: kinds[name] for name in optional if name_key(name) in present}
        return kinds

    def _outputs_of(self, rows: Any) -> NDArray[np.float64]:
        """An array does not show which rows of a file it lacks, so that is logged."""
        table, _ = self.read(rows)
        require_readable(table)
        skipped = [f"{table.source}: {note}" for note in table.notes if " skipped" in note]
        for sentence in (*table.warnings, *skipped):
            log.warning("%s", sentence)
        return self.outputs(table)

    def _combined(self, given: ReadOptions) -> ReadOptions:
        saved = self.options
        sizes = {key: size for key, one in self.spec.features.items() if (size := one.typical_size)}
        return replace(
            given,
            missing=(*saved.missing, *given.missing),
            not_missing=(*saved.not_missing, *given.not_missing),
            encoding=given.encoding or saved.encoding,
            sheet=given.sheet or saved.sheet,
            embedders=saved.embedders,
            pins=self.spec.backbones,
            classes=self.spec.classes,
            edition=saved.edition,
            trained=Trained(
                decimal=saved.decimal or saved.trained.decimal,
                dates=saved.dates or saved.trained.dates,
                is_decimal_given=saved.decimal is not None,
                sizes=sizes,
                has_level=self._has_level,
            ),
        )

    @cached_property
    def _has_level(self) -> Callable[[str, str], bool]:
        return cache(self.spec.lists_level)  # every request asks about the same few words


def require_readable(table: Table) -> None:
    """Raises `TaskError` if a row to predict has an image that cannot be read."""
    for why in table.unreadable.values():
        more = len(table.unreadable) - 1
        others = f", and {more:,} more cannot be read" if more else ""
        raise TaskError(printable(f"{table.source}: {why}{others}"))


def embedders_for(path: Path, given: TableConfig, *, quiet: bool = False) -> Embedders:
    """The user's backbones; for a state directory, by default those that its node was given."""
    earlier = {}
    try:
        earlier = state_files.read_task(path).get("table", {})
    except StateError as error:  # the model pins its backbones, so it predicts the same without
        log.warning("%s", error)
    kept = {key: earlier[key] for key in _BACKBONE_OPTIONS if key in earlier}
    values = kept | given.model_dump(exclude_defaults=True)
    return Embedders(
        from_mapping(values, TableConfig, where=str(path / state_files.TASK)), quiet=quiet
    )


def predictor_of(saved: SavedModel, path: Path, embedders: Embedders | None = None) -> Predictor:
    """The predictor of a model that was read from `path`; raises as `load`.

    Args:
        embedders: the user's; what a model's file says never chooses a download.
    """
    arrays = saved.arrays
    spec = spec_of_model(saved.about, path)
    if spec is None:
        raise ConfigError(
            f"{path} was not trained on a table; use it with `p2pfl serve MODEL --task FILE`, or "
            "in Python with p2pfl.load(MODEL, task=FILE)"
        )
    try:
        weights = Network(spec).layout.flatten(arrays)
        reading = dict(unpack_json(arrays[READING])) if READING in arrays else {}
        options = read_options(from_mapping(reading, TableConfig))
        # the spec has settled the kinds of the columns, so editions differ only in their media
        is_old = bool(spec.backbones) and _has_old_media(saved)
        spelling = dict(unpack_json(arrays[SPELLING])) if SPELLING in arrays else {}
        proven = from_mapping(spelling, TableConfig)
        units = dict(unpack_json(arrays[UNITS])) if UNITS in arrays else {}
        trained = Trained(decimal=proven.decimal, dates=proven.dates, units=units)
        options = replace(options, edition=OF_0_4 if is_old else EDITION, trained=trained)
    except (ValueError, TypeError, RecursionError) as error:
        raise StateError(f"{path} is damaged: {error}") from None
    if not is_finite(weights):
        raise StateError(f"{path} is damaged: it has weights that are not finite")
    return Predictor(
        spec, weights, replace(options, embedders=embedders or Embedders(TableConfig()))
    )


def _has_old_media(saved: SavedModel) -> bool:
    """A member without data stores neither entry, so its release decides."""
    if READING in saved.arrays:
        return MEDIA not in saved.arrays
    return saved.about.get("p2pfl", "").startswith("0.4.")


def _typed(classes: tuple[str, ...]) -> NDArray[Any]:
    """Classes as pandas would read them: booleans, integers or floats if all of them are."""
    keys = [*map(level_key, classes)]
    if keys and set(keys) <= {"false", "true"}:
        return np.array([key == "true" for key in keys])
    for kind in (int, float):
        try:
            numbers = [kind(key) for key in keys]
        except ValueError:
            continue
        if [level_key(str(number)) for number in numbers] == keys:  # 007 stays text
            return np.array(numbers)
    return np.array(classes, object)
