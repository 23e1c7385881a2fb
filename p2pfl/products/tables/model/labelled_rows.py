"""Applies several models to the same labelled rows, so that their scores can be compared."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import TaskError
from p2pfl.products.tables.cells.options import ReadOptions
from p2pfl.products.tables.columns.table import Categories, Numbers, Table, level_key, name_key
from p2pfl.products.tables.kinds.category import one_spelling
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.spec.spec import ClassLabel
from p2pfl.support.records import CELL_ROWS
from p2pfl.support.units import list_text


@dataclass(frozen=True, eq=False)
class LabelledRows:
    """The rows of one file that all models can read, and what each model says of them.

    Attributes:
        tables: by the name of a model, the rows as it has read them.
        classes: those of all models and of the file; none for a quantity.
        truth: (rows,) places in `classes`, or the quantity.
        predictions: by the name of a model, (rows, classes) probabilities, or (rows,) the quantity.
        warnings: sentences on what limits the meaning of a score.
    """

    tables: Mapping[str, Table]
    classes: tuple[str, ...]
    truth: NDArray[Any]
    predictions: Mapping[str, NDArray[np.float64]]
    warnings: tuple[str, ...]


def apply_models(models: Mapping[str, Predictor], file: Path, options: ReadOptions) -> LabelledRows:
    """Read a file as each of these models does, and predict its rows.

    Raises:
        TaskError: the models predict different things, or the file does not fit one of them.
    """
    _require_one_label(models)
    read = {name: model.read_labelled(file, options) for name, model in models.items()}
    common = reduce(np.intersect1d, (table.row_numbers for table in read.values()))
    tables = {
        name: table.take(np.flatnonzero(np.isin(table.row_numbers, common)))
        for name, table in read.items()
    }
    first = next(iter(tables.values()))
    if first.rows < CELL_ROWS:
        needed = f"a score needs {CELL_ROWS} rows with a label"
        raise TaskError(f"{first.source}: {needed}, and there are {first.rows}")
    outputs = {name: models[name].outputs(table) for name, table in tables.items()}
    warnings = []
    if unread := max(table.rows for table in read.values()) - first.rows:
        warnings.append(f"{unread:,} rows are left out, since not all of the models can use them")
    if isinstance(first.label, Numbers):
        return LabelledRows(tables, (), first.label.values, outputs, tuple(warnings))
    assert isinstance(first.label, Categories)
    of_models = (name for model in models.values() for name in model.spec.classes)
    classes = one_spelling([*of_models, *first.label.levels])
    places = {level_key(name): at for at, name in enumerate(classes)}
    truth = np.array([places[key] for key in first.label.keys])[first.label.codes]
    predictions = {}
    for name, model in models.items():
        known = [places[level_key(one)] for one in model.spec.classes]
        predictions[name] = np.zeros((first.rows, len(classes)))
        predictions[name][:, known] = outputs[name]
        unknown = truth[~np.isin(truth, known)]
        if len(unknown):
            listed = list_text([f"'{classes[at][:40]}'" for at in np.unique(unknown)])
            if len(unknown) == first.rows:
                raise TaskError(
                    f"{first.source}: '{first.label.name}' has {listed}, but {name} knows "
                    f"{list_text(model.spec.classes)}; write the classes as in training"
                )
            warnings.append(
                f"{name} does not know {listed}, so {len(unknown):,} rows count as wrong answers; "
                "if that is another spelling of its classes, correct the file"
            )
    return LabelledRows(tables, classes, truth, predictions, tuple(warnings))


def _require_one_label(models: Mapping[str, Predictor]) -> None:
    first, *others = models
    for other in others:
        ours, theirs = _target(models[first]), _target(models[other])
        if name_key(ours) != name_key(theirs):
            raise TaskError(f"{first} predicts {ours}, but {other} {theirs}; score each by itself")


def _target(model: Predictor) -> str:
    label = model.spec.label
    if not isinstance(label, ClassLabel):
        return f"the quantity '{label.name}'"
    negative = f" with --negative {','.join(label.negative)}" if label.negative else ""
    return f"the classes of '{label.name}'{negative}"
