"""The scores of `p2pfl score`, and the differences between two models, with 95 % intervals.

A figure's variance is the sum of the squared influences of the rows on it; those of one patient are
added up first. The influence on a difference is the difference of the influences, which is why two
models on the same rows can be told apart though their own intervals overlap. For the AUC this is
the method of DeLong, DeLong and Clarke-Pearson, Biometrics 44(3), 1988.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.analytics.comparison import Predictions, auc_influence
from p2pfl.products.tables.columns.table import Groups
from p2pfl.products.tables.model.scores import auc, rankable
from p2pfl.report.estimates import Estimate, Z, share

_PROBABILITY_MIN = 1e-15


@dataclass(frozen=True, eq=False)
class Score:
    """One figure of one model.

    Attributes:
        form: a share lies between 0 and 1, an error above 0, and a fit, which is R², below 1.
        influence: (units,) how far each independent row, or group of rows, moves it.
        units: how many of those it rests on.
        step: how far one more of them would typically move a difference between two models.
    """

    form: Literal["share", "error", "fit"]
    value: float
    influence: NDArray[np.float64]
    units: int
    step: float = 0.0

    @property
    def estimate(self) -> Estimate:
        """The figure with an interval that stays within its range."""
        error = float(np.linalg.norm(self.influence))
        if self.form == "share":
            spread = self.value * (1 - self.value)
            return share(self.value, spread / error**2 if spread and error > 1e-9 else self.units)
        size = self.value if self.form == "error" else 1 - self.value
        factor = math.exp(_quantile(self.units) * error / size) if size else 1.0
        if self.form == "error":
            return Estimate(self.value, size / factor, size * factor)
        return Estimate(self.value, 1 - size * factor, 1 - size / factor)

    def minus(self, other: Score) -> Estimate:
        """The difference from the same figure of another model on the same rows."""
        # models that agree in all rows show no variance, yet the next row may divide them
        error = math.hypot(float(np.linalg.norm(self.influence - other.influence)), self.step)
        gap = self.value - other.value
        margin = _quantile(self.units) * error
        return Estimate(gap, gap - margin, gap + margin)

    def verdict(self, other: Score) -> Literal["better", "worse", "unclear"]:
        """How this model does beside the other; unclear if the interval has zero in it."""
        gap = self.minus(other)
        assert gap.low is not None
        assert gap.high is not None
        if gap.low <= 0 <= gap.high:
            return "unclear"
        return "better" if (gap.value < 0) == (self.form == "error") else "worse"


def scores_of(
    truth: NDArray[Any], predicted: Predictions, classes: Sequence[str], groups: Groups | None
) -> dict[str, Score]:
    """The figures that these rows define, by name; `classes` is empty for a quantity."""
    units = np.arange(len(truth))
    if groups is not None:
        places = np.unique(groups.bits, return_inverse=True)[1]
        units = np.where(groups.bits == 0, len(truth) + units, places)
    if classes:
        return _class_scores(truth, predicted, classes, units)
    return _quantity_scores(truth, predicted, units)


def _class_scores(
    truth: NDArray[Any], predicted: Predictions, classes: Sequence[str], units: NDArray[np.intp]
) -> dict[str, Score]:
    scores = {}
    if ranked := rankable(truth):
        value = fmean(auc(truth == one, predicted[:, one]) for one in ranked)
        influence = np.bincount(units, auc_influence(truth, predicted)).astype(float)
        fewest = min(len(np.unique(units[truth == one])) for one in ranked)
        scores["auc"] = Score("share", value, influence, fewest, step=0.25 / fewest)
    is_right = (predicted.argmax(axis=1) == truth).astype(float)
    scores["accuracy"] = _mean("share", is_right, units)
    for at, name in enumerate(classes if len(classes) == 2 else ()):
        if (is_member := truth == at).any():
            scores[f"recall:{name}"] = _mean("share", is_right[is_member], units[is_member])
    if np.all(predicted.max(axis=0)[truth] > 0):  # the loss on a class that it lacks is infinite
        right = predicted[np.arange(len(truth)), truth].clip(_PROBABILITY_MIN)
        scores["log_loss"] = _mean("error", -np.log(right), units)
    return scores


def _quantity_scores(
    truth: NDArray[Any], predicted: Predictions, units: NDArray[np.intp]
) -> dict[str, Score]:
    squares = _mean("error", np.square(predicted - truth), units)
    rmse = math.sqrt(squares.value)
    scores = {
        "rmse": Score("error", rmse, squares.influence / (2 * rmse or 1), squares.units),
        "mae": _mean("error", np.abs(predicted - truth), units),
    }
    if np.ptp(truth):
        variance = _mean("error", np.square(truth - truth.mean()), units)
        unexplained = squares.value / variance.value
        influence = (unexplained * variance.influence - squares.influence) / variance.value
        scores["r2"] = Score("fit", 1 - unexplained, influence, squares.units)
    return scores


def _mean(
    form: Literal["share", "error"], values: NDArray[np.float64], units: NDArray[np.intp]
) -> Score:
    mean = float(values.mean())
    influence = np.bincount(units, (values - mean) / len(values)).astype(float)
    count = len(np.unique(units))
    return Score(form, mean, influence, count, step=1 / count if form == "share" else 0.0)


def _quantile(units: int) -> float:
    """Student's 97.5 % quantile, by the first term of its expansion around the normal one."""
    return Z + (Z**3 + Z) / (4 * max(units - 1, 1))
