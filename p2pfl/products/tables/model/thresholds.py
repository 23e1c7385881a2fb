"""Names a class for each row: the likeliest, or one whose probability reaches its threshold.

A rare class is seldom the likeliest, however well the model ranks its rows.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.products.tables.columns.table import level_key
from p2pfl.support.units import list_text

Probabilities = NDArray[np.float64]
"""(rows, classes)."""
Thresholds = Mapping[int, float]
"""By the number of the class."""


def parse_thresholds(given: Iterable[str], classes: Sequence[str]) -> Thresholds:
    """Read `CLASS=0.1`, or `0.1` for the second of two classes.

    Raises:
        ConfigError: there is no such class, or it is no probability.
    """
    numbers = {level_key(name): at for at, name in enumerate(classes)}
    found = {}
    for text in given:
        if not classes:
            raise ConfigError("a threshold needs classes, but this model predicts a number")
        name, equals, value = text.rpartition("=")
        if not equals and len(classes) == 2:
            name = classes[1]
        if level_key(name) not in numbers:
            known = list_text([one[:40] for one in classes], 8)
            raise ConfigError(f"the threshold is '{text}', expected CLASS=0.1 with one of {known}")
        found[numbers[level_key(name)]] = _probability(value)
    return found


def chosen_classes(probabilities: Probabilities, thresholds: Thresholds) -> NDArray[np.intp]:
    """(rows,) the class that is furthest above its threshold, else the likeliest without one."""
    if not thresholds:
        return np.asarray(probabilities.argmax(axis=1))
    classes = np.array(list(thresholds))
    ratios = probabilities[:, classes] / np.array(list(thresholds.values()))
    others = probabilities.copy()
    if len(classes) < probabilities.shape[1]:
        others[:, classes] = -1
    furthest = classes[ratios.argmax(axis=1)]
    return np.asarray(np.where(ratios.max(axis=1) >= 1, furthest, others.argmax(axis=1)))


def _probability(text: str) -> float:
    try:
        value = float(text.replace(",", "."))
    except ValueError:
        value = math.nan
    if not 0 < value <= 1:
        raise ConfigError(f"the threshold is '{text}', expected a probability above 0, up to 1")
    return value
