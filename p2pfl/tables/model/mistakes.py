"""Finds the rows of a site that a model gets most wrong; often it is their label that is.

They hold texts and the names of files, so they are for a file on the site's own device.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.media import Mistake
from p2pfl.tables.columns.table import Table
from p2pfl.tables.model.predictor import Predictor
from p2pfl.tables.model.site import Site
from p2pfl.tables.spec.agreement import misfit

SHOWN = 50


def worst_mistakes(site: Site, predictor: Predictor) -> tuple[list[Mistake], int]:
    """The wrong rows whose label the model finds least likely, and how many rows it has judged.

    Training rows count too: they hold most of the wrong labels, and a model with weight decay does
    not learn those by heart.

    Raises:
        ConfigError: the model predicts a quantity, or does not fit the site.
    """
    spec = predictor.spec
    if not spec.classes:
        raise ConfigError(f"--mistakes needs classes, and '{predictor.label}' is a quantity")
    if why := misfit(site.summary, spec):
        raise ConfigError(f"the model does not fit {site.table.source} as it is now: {why}")
    examples = site.examples(spec)
    rows = np.r_[examples.train, examples.held_out]
    labels = examples.targets[rows].astype(np.intp)
    chances = predictor.outputs(examples.table)[rows]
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
