"""The intervals of `p2pfl score` cover the truth as often as they say."""

from collections import Counter

import numpy as np
import pytest

from p2pfl.products.tables.report.scoring import scores_of


def classified(rng, rows):
    signal = rng.normal(-1, 2, rows)
    truth = (rng.logistic(size=rows) < signal).astype(int)
    chances = [1 / (1 + np.exp(-signal - rng.normal(0, noise, rows))) for noise in (0.3, 1)]
    return truth, [np.c_[1 - one, one] for one in chances], ("no", "yes")


def measured(rng, rows):
    signal = rng.normal(0, 2, rows)
    predicted = [signal + rng.normal(0, noise, rows) for noise in (0.3, 0.7)]
    return signal + rng.normal(size=rows), predicted, ()


def estimates(truth, predictions, classes):
    first, second = (scores_of(truth, one, classes, None) for one in predictions)
    differences = {f"{key} minus": one.minus(first[key]) for key, one in second.items()}
    return {key: one.estimate for key, one in first.items()} | differences


@pytest.mark.extended
@pytest.mark.parametrize("draw", [classified, measured])
def test_about_95_of_100_intervals_hold_the_true_figure(draw):
    rng = np.random.default_rng(0)
    true = estimates(*draw(rng, 200_000))
    hits = Counter()
    for _ in range(400):
        for key, found in estimates(*draw(rng, 150)).items():
            hits[key] += found.low <= true[key].value <= found.high
    assert {key: hits[key] / 400 for key in true} == pytest.approx(
        dict.fromkeys(true, 0.95), abs=0.035
    )


def test_a_perfect_score_still_has_an_interval():
    truth = np.arange(40) % 2
    scores = scores_of(truth, np.eye(2)[truth], ("no", "yes"), None)
    assert scores["auc"].estimate.low < 0.9
    assert scores["accuracy"].minus(scores["accuracy"]).high > 0.02
