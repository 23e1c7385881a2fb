"""Finds the rows of a site that a model gets most wrong; often it is their label that is.

A model learns the wrong labels of its training rows by heart. So such a row is judged by a model
that the site has trained without it, as in cross-validation.

The rows hold texts and the names of files, so they are for a file on the site's own device.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.products.media import Mistake
from p2pfl.products.tables.columns.table import Table
from p2pfl.products.tables.model.learner import TableLearner
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.agreement import misfit

SHOWN = 50
_FOLDS = 5
_STEPS = 500
_CLASS_ROWS_MIN = 10
"""A site cannot learn a rarer class by itself."""


def worst_mistakes(site: Site, predictor: Predictor) -> tuple[list[Mistake], int]:
    """The wrong rows whose label the model finds least likely, and how many rows it has judged.

    Raises:
        ConfigError: the model predicts a quantity, or does not fit the site.
    """
    spec = predictor.spec
    if not spec.classes:
        raise ConfigError(f"--mistakes needs classes, and '{predictor.label}' is a quantity")
    if why := misfit(site.summary, spec):
        raise ConfigError(f"the model does not fit {site.table.source} as it is now: {why}")
    learner = TableLearner(site, spec, swarm="mistakes", seed=0)
    examples = learner.examples
    rows = np.r_[examples.train, examples.held_out]
    labels = examples.targets[rows].astype(np.intp)
    chances = predictor.outputs(examples.table)[rows]
    trained = labels[: len(examples.train)]
    if len(common := np.flatnonzero(np.bincount(trained)[trained] >= _CLASS_ROWS_MIN)):
        chances[common] = _cross_validated(learner)[common]
    wrong = np.flatnonzero(chances.argmax(axis=1) != labels)
    worst = wrong[np.argsort(chances[wrong, labels[wrong]], kind="stable")[:SHOWN]]
    mistakes = [
        Mistake(
            name=name,
            label=spec.classes[labels[at]],
            prediction=spec.classes[chances[at].argmax()],
            confidence=float(chances[at].max()),
            image=image,
            text=text,
        )
        for at, (name, image, text) in zip(
            worst, _shown(examples.table.take(rows[worst])), strict=True
        )
    ]
    return mistakes, len(rows)


def _cross_validated(learner: TableLearner) -> NDArray[np.float64]:
    """(training rows, classes) the probabilities of models that have not seen the row."""
    examples = learner.examples
    folds = examples.hashes[examples.train].argsort().argsort() % _FOLDS
    chances = np.empty((len(folds), len(learner.spec.classes)))
    for fold in range(_FOLDS):
        learner.train_on(examples.train[folds != fold])
        weights = learner.initial()
        weights += learner.step(weights, _STEPS, None).delta
        unseen = examples.train[folds == fold]
        chances[folds == fold] = learner.network.predict(weights, examples.encoder, unseen)
    return chances


def _shown(table: Table) -> Iterator[tuple[str, Path | None, str | None]]:
    """For each row its name, its first image, and its other cells."""
    columns = list(table.features.values())
    for number, *cells in zip(table.row_numbers, *(one.cells() for one in columns), strict=True):
        image = next((cell for cell in cells if isinstance(cell, Path)), None)
        texts = [
            f"{cell}" if len(columns) == 1 else f"{column.name}: {cell}"
            for column, cell in zip(columns, cells, strict=True)
            if cell is not None and cell == cell and cell is not image  # NaN is missing
        ]
        yield str(image or f"row {number}"), image, "\n".join(texts) or None
