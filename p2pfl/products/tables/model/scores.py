"""How good predictions are: accuracy and AUC for classes, RMSE and R² for a quantity."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.results.blocks import slices
from p2pfl.ports import Evaluation
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.support.records import CELL_ROWS


def evaluate(truth: NDArray[Any], predicted: NDArray[np.float64]) -> Evaluation:
    """Score the result of `Network.predict`; figures that the rows do not define are left out.

    Args:
        truth: (n,) the numbers of classes, or the quantity.
        predicted: (n, classes) probabilities, or (n,) the quantity.
    """
    if not len(truth):
        return Evaluation(math.nan, None, 0)
    mean_loss, parts = loss(truth, predicted), slices(len(truth))
    blocks = [(len(truth[at]), loss(truth[at], predicted[at])) for at in parts]
    if predicted.ndim == 1:
        metrics = {"rmse": math.sqrt(mean_loss)}
        if variance := float(truth.var()):
            metrics["r2"] = 1 - mean_loss / variance
        return Evaluation(mean_loss, None, len(truth), metrics, blocks=blocks)
    is_right = predicted.argmax(axis=1) == truth
    metrics = {}
    if len(present := np.unique(truth)) > 1:
        # each class against the rest; both give the same where there are two
        metrics["auc"] = float(np.mean([auc(truth == one, predicted[:, one]) for one in present]))
    narrow = None
    if len(present) < predicted.shape[1]:
        narrow = float(np.mean(present[predicted[:, present].argmax(axis=1)] == truth))
    # no `chance`: where nearly all of a site's rows have one class, a good model can stay below it
    return Evaluation(
        mean_loss,
        float(is_right.mean()),
        len(truth),
        metrics,
        narrow_accuracy=narrow,
        blocks=blocks,
        accuracy_blocks=[(len(truth[at]), float(is_right[at].mean())) for at in parts],
    )


def loss(truth: NDArray[Any], predicted: NDArray[np.float64]) -> float:
    """The mean cross entropy, or squared error, of at least one row; arguments as in `evaluate`."""
    if predicted.ndim == 1:
        return float(np.mean(np.square(predicted - truth)))
    right = predicted[np.arange(len(truth)), truth]
    return -float(np.log(right.clip(1e-15)).mean())


def rankable(truth: NDArray[Any], people: People = EACH_ROW) -> list[int]:
    """The classes with enough people, and enough others, to publish an AUC against the rest."""
    large = np.flatnonzero(people.counts(truth) >= CELL_ROWS)
    return [int(one) for one in large if people.are_enough(truth != one)]


def auc(is_positive: NDArray[np.bool_], scores: NDArray[np.float64]) -> float:
    """The chance that a positive row scores above a negative one; ties count half."""
    negatives = np.sort(scores[~is_positive])
    below = np.searchsorted(negatives, scores[is_positive], "left")
    not_above = np.searchsorted(negatives, scores[is_positive], "right")
    return float((below + not_above).mean() / (2 * len(negatives)))
