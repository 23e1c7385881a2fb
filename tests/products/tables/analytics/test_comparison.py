"""Scores of two models on the same rows, and what may be concluded from them."""

import numpy as np
import pytest

from p2pfl.products.tables.analytics.comparison import compare, verdict

CLASSES = ("no", "yes")


def classified(rng, truth, noise):
    chance = 1 / (1 + np.exp(0.5 - truth - rng.normal(0, noise, len(truth))))
    return np.c_[1 - chance, chance]


@pytest.mark.parametrize("classes", [2, 4])
def test_the_figures_are_those_of_scikit_learn(classes):
    metrics = pytest.importorskip("sklearn.metrics", reason="scikit-learn is not installed")
    rng = np.random.default_rng(0)
    truth = rng.integers(classes, size=400)
    odds = np.exp(np.eye(classes)[truth] + rng.normal(size=(400, classes)))
    chances = odds / odds.sum(axis=1, keepdims=True)
    found = compare(truth, chances, chances, "abcd"[:classes]).swarm
    average = "binary" if classes == 2 else "macro"
    expected = metrics.precision_recall_fscore_support(truth, chances.argmax(1), average=average)
    auc = metrics.roc_auc_score(
        truth, chances[:, 1] if classes == 2 else chances, multi_class="ovr"
    )
    assert (found.precision, found.recall, found.auc) == pytest.approx(
        (*expected[:2], auc), abs=6e-4
    )


@pytest.mark.parametrize(
    ("rows", "swarm", "alone", "expected"),
    [
        (2000, 0.5, 1, "better"),
        (2000, 1, 0.5, "worse"),
        (60, 1, 1, "unclear"),
        (15, 0.1, 9, "too few rows"),
    ],
)
def test_the_verdict_says_what_the_rows_can_show(rows, swarm, alone, expected):
    rng = np.random.default_rng(1)
    truth = np.arange(rows) % 2
    scores = compare(truth, classified(rng, truth, swarm), classified(rng, truth, alone), CLASSES)
    assert verdict(scores) == expected


def test_equal_models_are_no_better_only_on_many_rows():
    for rows, expected in ((24, "unclear"), (2000, "no better")):
        truth = np.arange(rows) % 2
        perfect = np.eye(2)[truth]
        assert verdict(compare(truth, perfect, perfect, CLASSES)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("classes", [CLASSES, ()])
def test_equally_good_models_are_told_apart_in_about_one_case_of_twenty(classes):
    rng = np.random.default_rng(2)
    truth = np.arange(80) % 2

    def model():
        return classified(rng, truth, 1) if classes else truth + rng.normal(0, 0.3, 80)

    verdicts = [verdict(compare(truth, model(), model(), classes)) for _ in range(300)]
    assert 0.015 < np.isin(verdicts, ["better", "worse"]).mean() < 0.08


@pytest.mark.extended
def test_twenty_looks_during_training_seldom_tell_equally_good_models_apart():
    rng = np.random.default_rng(3)
    truth = np.arange(200) % 2

    def is_told_apart():
        models = classified(rng, truth, 1), classified(rng, truth, 1)
        return verdict(compare(truth, *models, CLASSES, is_interim=True)) in ("better", "worse")

    assert np.mean([any(is_told_apart() for _ in range(20)) for _ in range(30)]) < 0.15


def test_a_quantity_gets_rmse_in_its_own_unit_and_r2():
    truth = np.tile([0.0, 20.0], 20)
    scores = compare(truth, truth + 5, np.full(40, 10.0), ())
    assert (scores.swarm.rmse, scores.swarm.r2, scores.alone.r2) == (5, 0.75, 0)
    assert verdict(compare(np.full(40, 0.1), truth, truth, ())) == "too few rows"
