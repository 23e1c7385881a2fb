"""Writes rows with their predictions as CSV, in the separator and decimal mark of their source."""

from __future__ import annotations

import codecs
import csv
import io
from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.table import Cells, name_key
from p2pfl.support.spreadsheets import as_text


def predictions_csv(
    cells: Cells,
    classes: Sequence[str],
    outputs: NDArray[np.float64],
    separator: str,
    chosen: NDArray[np.intp] | None = None,
) -> bytes:
    """The source's rows, then `prediction`, then `probability_CLASS` for each class.

    Args:
        outputs: (rows, classes) probabilities, or (rows,) numbers if there are no classes; a row
            with NaN gets empty cells.
        chosen: (rows,) the class of each; by default the likeliest.

    Returns:
        UTF-8; with a byte order mark, which Excel needs, if it is not all ASCII.
    """
    added: dict[str, Iterable[str]]
    if classes:
        chosen = outputs.argmax(axis=1) if chosen is None else chosen
        added = {
            "prediction": (as_text(name) for name in predicted_names(classes, outputs, chosen))
        }
        for name, chances in zip(classes, outputs.T, strict=True):
            added[f"probability_{name}"] = _numbers(chances, ".6f", cells.decimal)
    else:
        added = {"prediction": _numbers(outputs, ".8g", cells.decimal)}
    text = io.StringIO()
    writer = csv.writer(text, delimiter=separator)
    writer.writerow(map(as_text, [*_renamed(cells.header, list(added)), *added]))
    own = (map(as_text, column) for column in cells.columns)
    writer.writerows(zip(*own, *added.values(), strict=True))
    data = text.getvalue().encode(errors="replace")
    return data if data.isascii() else codecs.BOM_UTF8 + data


def predicted_names(
    classes: Sequence[str], outputs: NDArray[np.float64], chosen: NDArray[np.intp]
) -> Iterable[str]:
    """The name of each row's chosen class; empty where its probabilities are NaN."""
    pairs = zip(chosen.tolist(), np.isnan(outputs[:, 0]).tolist(), strict=True)
    return ("" if is_unknown else classes[at] for at, is_unknown in pairs)


def _numbers(values: NDArray[np.float64], form: str, decimal: str) -> Iterable[str]:
    texts = (format(value, form).replace(".", decimal) for value in values.tolist())
    return ("" if text == "nan" else text for text in texts)


def _renamed(header: Sequence[str], added: Sequence[str]) -> list[str]:
    """The source's names; one that a new column takes, as in an earlier result, gets a suffix."""
    new = set(map(name_key, added))
    taken = new | set(map(name_key, header))
    names = []
    for name in header:
        if name_key(name) in new:
            while name_key(name) in taken:
                name += "_before"
            taken.add(name_key(name))
        names.append(name)
    return names
