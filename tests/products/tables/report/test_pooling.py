"""What the report makes of the sites' figures, against the same from all rows in one table."""

from pathlib import Path

import numpy as np
import pytest

from p2pfl.products.tables.model.figures.measuring import of_two_classes
from p2pfl.products.tables.model.scores import auc, evaluate, rankable
from p2pfl.report.content import make_report
from p2pfl.report.estimates import pooled_auc, share
from p2pfl.report.page import render
from p2pfl.saved_models import read_model
from tests.products.tables.made_up import patients, site
from tests.report.sealed import exported, seal_of, statement, trained_together


def pooled(folder, tables, label="state"):
    """The report's figures, and the truth and the predictions of all held-out rows."""
    options = {"subgroup": "ward", "holdout": 0.5}
    sites = {f"site {at}": site(rows, label, **options) for at, rows in enumerate(tables)}
    learners, weights = trained_together(sites, rounds=15)
    layout = learners["site 0"].layout
    stated = {name: statement(one, weights) for name, one in learners.items()}
    file = exported(folder, layout, weights, seal_of(layout, weights, stated))
    report = make_report(read_model(file), Path(file), 0)
    assert "nan" not in render(report).split("</style>")[1].split()
    truth = np.concatenate([one.examples.truth for one in learners.values()])
    predicted = np.concatenate([one.predict_held_out(weights) for one in learners.values()])
    return report.overall, truth, predicted


def counted(matrix, classes):
    return [[matrix.counts[true].get(answer, 0) for answer in classes] for true in classes]


def confusion(truth, predicted):
    counts = np.zeros((predicted.shape[1],) * 2, int)
    np.add.at(counts, (truth, predicted.argmax(axis=1)), 1)
    return counts.tolist()


def test_wilsons_interval_is_that_of_the_textbook():
    found = share(81 / 263, 263)  # Newcombe, Statistics in Medicine 17(8), 1998
    assert (found.low, found.high) == pytest.approx((0.2553, 0.3662), abs=1e-4)


@pytest.mark.parametrize(("sizes", "tolerance"), [((60, 70, 40), 0.015), ((400, 200, 300), 0.002)])
@pytest.mark.parametrize("skill", [0, 1, 3])
def test_the_overall_auc_is_near_the_exact_one_and_its_interval_near_the_bootstraps(
    sizes, tolerance, skill
):
    rng = np.random.default_rng(skill)
    odds = [rng.normal(shift, 1.5, rows) for rows, shift in zip(sizes, (-1, 0, 1), strict=True)]
    sites = [((rng.logistic(size=len(x)) < skill * x) * 1, 1 / (1 + np.exp(-x))) for x in odds]
    found = pooled_auc(
        [(of_two_classes(y, p)[0].cells, auc(y == 1, p) if rankable(y) else None) for y, p in sites]
    )
    y, p = map(np.concatenate, zip(*sites, strict=True))
    assert found.value == pytest.approx(auc(y == 1, p), abs=tolerance)
    again = [auc(y[rows] == 1, p[rows]) for rows in rng.integers(len(y), size=(300, len(y)))]
    assert 0.75 < (found.high - found.low) / np.ptp(np.quantile(again, [0.025, 0.975])) < 1.6


def test_a_model_that_gives_all_rows_one_probability_has_an_auc_of_a_half():
    truth = np.repeat([0, 1], 50)
    assert pooled_auc([(of_two_classes(truth, np.full(100, 0.4))[0].cells, None)]).value == 0.5


def test_a_perfect_auc_still_has_an_interval():
    truth = np.repeat([0, 1], 20)
    found = pooled_auc([(of_two_classes(truth, 0.1 + 0.8 * truth)[0].cells, 1.0)])
    assert 0.7 < found.low < 0.95 < found.value


def test_two_classes(tmp_path):
    tables = [patients(400, 1, ages=(20, 60)), patients(300, 2, ages=(30, 80))]
    overall, truth, predicted = pooled(tmp_path, tables)
    exact = evaluate(truth, predicted)
    assert overall.test_rows == len(truth)
    assert overall.scores["accuracy"].value == pytest.approx(exact.accuracy)
    assert overall.scores["auc"].value == pytest.approx(exact.metrics["auc"], abs=0.005)
    assert counted(overall.confusion, ("ill", "well")) == confusion(truth, predicted)
    observed = sum(point.observed.value * point.rows for point in overall.calibration)
    assert (overall.focus, observed) == ("well", pytest.approx(truth.sum()))
    assert sum(group.rows for group in overall.subgroups[0].groups) == len(truth)
    is_found = predicted.argmax(axis=1)[truth == 1] == 1
    groups = overall.subgroups[0].groups
    found = sum(group.recall.value * group.true * group.rows for group in groups)
    assert found == pytest.approx(is_found.sum(), abs=1)
    assert list(overall.importance) == ["age", "ward", "pulse"]
    assert overall.thresholds == ()


@pytest.mark.slow
def test_a_rare_class_gets_thresholds_even_if_it_is_the_first(tmp_path):
    tables = [patients(1500, seed, wards=("east", "north"), ages=(20, 54)) for seed in (1, 2)]
    overall, truth, predicted = pooled(tmp_path, tables)
    assert overall.focus == "ill"
    assert overall.baseline == pytest.approx(truth.mean())
    assert overall.subgroups[0].groups[0].true == pytest.approx(1 - truth.mean(), abs=0.03)
    assert len(overall.thresholds) >= 3
    for one in overall.thresholds:
        is_flagged = predicted[:, 0] > one.probability
        assert one.recall == pytest.approx(is_flagged[truth == 0].mean(), abs=0.03)
        assert one.precision == pytest.approx((truth[is_flagged] == 0).mean(), abs=0.03)


def test_three_classes(tmp_path):
    tables = [patients(600, seed, severe=True) for seed in (1, 2)]
    overall, truth, predicted = pooled(tmp_path, tables)
    assert counted(overall.confusion, ("ill", "severe", "well")) == confusion(truth, predicted)
    right = sum(point.observed.value * point.rows for point in overall.calibration)
    assert right == pytest.approx((predicted.argmax(axis=1) == truth).sum())


def test_a_quantity(tmp_path):
    tables = [patients(400, 1, ages=(20, 40)), patients(600, 2, ages=(45, 60))]
    overall, truth, predicted = pooled(tmp_path, tables, "cost")
    errors = predicted - truth
    exact = {**evaluate(truth, predicted).metrics, "mae": np.abs(errors).mean()}
    assert {name: overall.scores[name].value for name in exact} == pytest.approx(exact, rel=0.002)
    margin = 1.96 * np.abs(errors).std(ddof=1) / np.sqrt(len(errors))
    assert overall.scores["mae"].high - exact["mae"] == pytest.approx(margin, rel=0.05)
    assert len(overall.error_percentiles) == 7
    for percentile, error in overall.error_percentiles.items():
        assert 100 * (errors < error).mean() == pytest.approx(percentile, abs=2)
