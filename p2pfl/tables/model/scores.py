"""How good predictions are: accuracy and AUC for classes, RMSE and R² for a quantity."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.ports import Evaluation


def evaluate(truth: NDArray[Any], predicted: NDArray[np.float64]) -> Evaluation:
    """Score the result of `Network.predict`; figures that the rows do not define are left out.

    Args:
        truth: (n,) the numbers of classes, or the quantity.
        predicted: (n, classes) probabilities, or (n,) the quantity.
    """
    if not len(truth):
        return Evaluation(math.nan, None, 0)
    if predicted.ndim == 1:
        loss = float(np.mean(np.square(predicted - truth)))
        metrics = {"rmse": math.sqrt(loss)}
        if variance := float(truth.var()):
            metrics["r2"] = 1 - loss / variance
        return Evaluation(loss, None, len(truth), metrics)
    right = predicted[np.arange(len(truth)), truth]
    loss = -float(np.log(right.clip(1e-15)).mean())
    accuracy = float(np.mean(predicted.argmax(axis=1) == truth))
    metrics = {}
    if len(present := np.unique(truth)) > 1:
        # each class against the rest; both give the same where there are two
        metrics["auc"] = float(np.mean([auc(truth == one, predicted[:, one]) for one in present]))
    # no `chance`: where nearly all of a site's rows have one class, a good model can stay below it
    return Evaluation(loss, accuracy, len(truth), metrics)


def auc(is_positive: NDArray[np.bool_], scores: NDArray[np.float64]) -> float:
    """The chance that a positive row scores above a negative one; ties count half."""
    negatives = np.sort(scores[~is_positive])
    below = np.searchsorted(negatives, scores[is_positive], "left")
    not_above = np.searchsorted(negatives, scores[is_positive], "right")
    return float((below + not_above).mean() / (2 * len(negatives)))
