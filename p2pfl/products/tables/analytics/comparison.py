"""Compares two models on the same held-out rows, and says whether the rows can tell them apart.

The variance of a difference is the sum of each row's squared influence on it. For the AUC that is
the method of DeLong, DeLong and Clarke-Pearson, Biometrics 44(3), 1988.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.comparison.paired import Verdict, Z, verdict_of
from p2pfl.products.tables.analytics.findings import Metrics, Scores
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.model.scores import auc, rankable
from p2pfl.support.records import CELL_ROWS, NUMBER_MAX
from p2pfl.support.units import figure

type Predictions = NDArray[np.float64]
"""(n, classes) probabilities, or (n,) a quantity."""

_INTERIM_Z = 3.0
"""A model in training is compared again and again, and would cross `Z` by chance sooner or later.
This is the usual bound for interim looks (Haybittle, British Journal of Radiology 44, 1971)."""


def compare(
    truth: NDArray[Any],
    swarm: Predictions,
    alone: Predictions,
    classes: Sequence[str],
    people: People = EACH_ROW,
    *,
    is_interim: bool = False,
) -> Scores:
    """Score both models' finite predictions.

    Args:
        classes: empty for a quantity.
        is_interim: this is one of many comparisons during training, so its margin is wider.
    """
    measure = _class_metrics if classes else _quantity_metrics
    scores = Scores(
        task="classification" if classes else "regression",
        rows=len(truth),
        positive=classes[1] if len(classes) == 2 else "",
        swarm=measure(truth, swarm, people),
        alone=measure(truth, alone, people),
    )
    assert scores.alone is not None
    if scores.swarm.main is None or scores.alone.main is None:
        return scores
    influence = partial(auc_influence, people=people) if classes else _r2_influence
    differences = influence(truth, swarm) - influence(truth, alone)
    gain = _rounded(scores.swarm.main - scores.alone.main)
    margin = (_INTERIM_Z if is_interim else Z) * math.hypot(*differences)
    if classes:
        # two perfect scores show no variance, yet one more row could cost either of them this much
        ranked = rankable(truth, people)
        margin = max(margin, fmean(0.5 / _minority(truth == one) for one in ranked))
    return scores.model_copy(update={"gain": gain, "margin": _rounded(margin)})


def verdict(scores: Scores) -> Verdict:
    """How the swarm does at this site; "unclear" if a worthwhile gain is possible but not shown."""
    if scores.swarm.main is None:
        return "too few rows"
    if scores.gain is None or scores.margin is None:
        return "withheld"
    return verdict_of(scores.gain, scores.margin)


def verdict_text(scores: Scores) -> str:
    """The verdict as a phrase."""
    found = verdict(scores)
    if found == "withheld":
        return "only the site itself sees its score alone"
    if found == "too few rows":
        what = "each class" if scores.task == "classification" else "differing values"
        return f"too few held-out rows to say: it takes {CELL_ROWS} of {what}"
    phrase = {
        "better": "the swarm is better here",
        "worse": "the swarm is worse here than training alone",
        "no better": "the swarm is no better here",
        "unclear": "too few held-out rows to tell them apart",
    }[found]
    return f"{phrase} ({main_name(scores)} {scores.gain:+.3f} ± {scores.margin:.3f})"


def scores_text(scores: Scores) -> str:
    """The figures that both models have, and the verdict, as one line."""
    alone = scores.alone or Metrics()
    swarm = scores.swarm
    pairs = {
        "AUC": (alone.auc, swarm.auc),
        "precision": (alone.precision, swarm.precision),
        "recall": (alone.recall, swarm.recall),
        "R²": (alone.r2, swarm.r2),
        "RMSE": (alone.rmse, swarm.rmse),
    }
    figures = [
        f"{name} {figure(first)} / {figure(second)}"
        for name, (first, second) in pairs.items()
        if first is not None and second is not None
    ]
    known = f"{', '.join(figures)}; " if figures else ""
    return f"alone / swarm on {scores.rows:,} held-out rows: {known}{verdict_text(scores)}"


def main_name(scores: Scores) -> str:
    """The name of `Metrics.main`."""
    return "AUC" if scores.task == "classification" else "R²"


def _class_metrics(truth: NDArray[Any], probabilities: Predictions, people: People) -> Metrics:
    """Each figure needs `CELL_ROWS` people in its denominator."""
    if not people.are_enough(np.arange(len(truth))):
        return Metrics()
    predicted = probabilities.argmax(axis=1)
    classes = probabilities.shape[1]
    precisions = []
    recalls = []
    for one in [1] if classes == 2 else range(classes):
        is_true = truth == one
        is_predicted = predicted == one
        # a frequent class that is hardly ever predicted must not drop out of a mean
        if people.are_enough(is_predicted) or (classes > 2 and people.are_enough(is_true)):
            precisions.append((is_true & is_predicted).sum() / max(is_predicted.sum(), 1))
        if people.are_enough(is_true):
            recalls.append(is_predicted[is_true].mean())
    return Metrics(
        auc=_mean([auc(truth == one, probabilities[:, one]) for one in rankable(truth, people)]),
        precision=_mean(precisions),
        recall=_mean(recalls),
        accuracy=_rounded(np.mean(predicted == truth)),
    )


def _quantity_metrics(truth: NDArray[Any], predicted: Predictions, people: People) -> Metrics:
    if not people.are_enough(np.arange(len(truth))):
        return Metrics()
    error = float(np.mean(np.square(predicted - truth)))
    r2 = _rounded(1 - error / truth.var()) if np.ptp(truth) and truth.var() else None
    return Metrics(rmse=min(float(f"{math.sqrt(error):.4g}"), NUMBER_MAX), r2=r2)


def _minority(is_positive: NDArray[np.bool_]) -> int:
    return int(min(is_positive.sum(), (~is_positive).sum()))


def auc_influence(
    truth: NDArray[Any], probabilities: Predictions, people: People = EACH_ROW
) -> NDArray[np.float64]:
    """(n,) how far each row moves the mean AUC."""
    influence = np.zeros(len(truth))
    classes = rankable(truth, people)
    for one in classes:
        is_positive = truth == one
        for side, sign in ((is_positive, 1), (~is_positive, -1)):
            scores = sign * probabilities[:, one]
            others = np.sort(scores[~side])
            below = np.searchsorted(others, scores[side], "left")
            not_above = np.searchsorted(others, scores[side], "right")
            beaten = (below + not_above) / (2 * len(others))
            influence[side] += (beaten - beaten.mean()) / math.sqrt(side.sum() * (side.sum() - 1))
    return influence / len(classes)


def _r2_influence(truth: NDArray[Any], predicted: Predictions) -> NDArray[np.float64]:
    """(n,) how far each row moves R², given the variance of the truth."""
    losses = np.square(predicted - truth) / truth.var()
    return np.asarray((losses.mean() - losses) / math.sqrt(len(truth) * (len(truth) - 1)))


def _mean(values: Sequence[float]) -> float | None:
    return _rounded(fmean(values)) if values else None


def _rounded(value: Any) -> float:
    return round(float(np.clip(value, -NUMBER_MAX, NUMBER_MAX)), 3) + 0.0
