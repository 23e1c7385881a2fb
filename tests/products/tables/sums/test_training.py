import json
from collections import Counter

import numpy as np
import pytest

from p2pfl.core.privacy.privacy import epsilon
from p2pfl.products.sums.rules.question import Noised
from p2pfl.products.tables.model.learner import CLASS_PRIOR
from p2pfl.products.tables.model.scores import evaluate
from p2pfl.products.tables.sums.arguments import Train
from p2pfl.products.tables.sums.planner import plan
from p2pfl.products.tables.sums.scoring import noised_score
from p2pfl.products.tables.sums.trained import Training
from p2pfl.products.tables.sums.training import examples_of, network_of
from tests.products.sums import in_memory
from tests.products.tables.sums.hospitals import (
    COST,
    ILL,
    answer,
    patients,
    refusal,
    roster_of,
    sites,
    spec_of,
    tables,
)

GRADE = {"kind": "category", "name": "grade", "classes": ["low", "middle", "high"]}
LABELS = pytest.mark.parametrize("label", [ILL, COST, GRADE], ids=lambda label: label["name"])
PRIVATE = Train(steps=30, epsilon=1)
SHORT = Train(steps=4, epsilon=1)


def graded(rows):
    grades = GRADE["classes"]
    return [[row | {"grade": grades[int(row["age"] / 20.1) - 1]} for row in one] for one in rows]


def on_held_out(result, members, *, is_private=False):
    """The model's weights, and its score on all held-out rows in one place."""
    network = network_of(members[0].pinned, is_private=is_private)
    arrays = {
        name: np.array(one, np.float32) for name, one in result.values["model"]["arrays"].items()
    }
    weights = network.layout.flatten(arrays)
    parts = [examples_of(site, network.spec, is_private=is_private) for site in members]
    predicted = [network.predict(weights, one.encoder, one.held_out) for one in parts]
    return weights, evaluate(
        np.concatenate([one.truth for one in parts]), np.concatenate(predicted)
    )


def test_exact_training_finds_the_pooled_logistic_regression():
    linear = pytest.importorskip("sklearn.linear_model", reason="scikit-learn is not installed")
    members = sites(tables())
    outcome = answer(Train(steps=100), members)
    assert len({one.values["digest"] for one in outcome.results}) == 1
    assert outcome.result.values["has_converged"]
    weights, _ = on_held_out(outcome.result, members)
    parts = [site.examples(network_of(spec_of(), is_private=False).spec) for site in members]
    x = np.concatenate([one.inputs(one.train) for one in parts])
    y = np.concatenate([one.targets[one.train] for one in parts])
    # weights in place of the penalty's argument, whose name differs between releases
    counts = np.full(len(y), 1 / CLASS_PRIOR)
    pooled = linear.LogisticRegression(tol=1e-8).fit(x.astype(float), y, sample_weight=counts)
    assert outcome.result.values["rows"] == len(y)
    np.testing.assert_allclose(weights, np.r_[pooled.coef_[0], pooled.intercept_], atol=0.02)


@LABELS
def test_the_score_is_that_of_all_held_out_rows(label):
    members = sites(graded(tables()), spec_of(label))
    result = answer(Train(steps=20), members).result
    scores = Training.model_validate(json.loads(json.dumps(result.values))).scores
    _, expected = on_held_out(result, members)
    assert scores.rows == expected.samples
    figures = scores.figures
    if label is COST:
        assert figures.errors.rmse == pytest.approx(expected.metrics["rmse"], rel=1e-5)
    else:
        assert scores.accuracy == pytest.approx(expected.accuracy)
    groups = figures.cells or figures.errors.bands
    assert sum(group.rows for group in groups) == scores.rows
    assert min(group.rows for group in groups) >= 10


def test_few_sites_get_no_score_and_no_model():
    result = answer(Train(steps=3), sites(tables((200, 200, 15)))).result
    assert "It has no score: fewer than 3 sites hold out 10 people." in result.text
    assert "still improving" in result.text
    text, sums = refusal(Train(steps=3), sites(tables((200, 200, 9))))
    assert (text.split(",")[0], sums) == ("only 2 sites have training rows of 10 people or more", 1)


def test_a_huge_label_is_refused():
    rows = tables()
    rows[2][0]["cost"] = 1e12
    text, _ = refusal(Train(steps=3), sites(rows, spec_of(COST)))
    assert "'cost' has values far outside the spec's range" in text


@pytest.mark.slow
@LABELS
def test_private_training_learns_and_its_interval_holds_the_true_score(label):
    members = sites(graded(tables((600, 600, 600))), spec_of(label), is_private=True)
    result = answer(PRIVATE, members).result
    score = Training.model_validate(result.values).noised_score
    _, truth = on_held_out(result, members, is_private=True)
    low, high = score.interval
    if label is COST:
        assert truth.metrics["r2"] > 0.6
        assert low < 0.8 * truth.metrics["rmse"] < high  # the mean absolute error, if normal
    else:
        assert truth.accuracy > 0.68
        assert low < truth.accuracy < high


@pytest.mark.extended
def test_the_interval_of_a_private_score_has_the_noise_of_all_sites():
    targets = np.arange(2000) % 2
    predicted = np.eye(2)[targets ^ (np.arange(2000) % 5 == 0)]
    covered = []
    for seed in range(100):
        parts = zip(np.split(targets, 4), np.split(predicted, 4), strict=True)
        programs = [noised_score(spec_of(), *part, sigma=30, excess=2) for part in parts]
        low, high = in_memory.run(programs, colluding=3, seed=seed).result.interval
        covered.append(low < 0.8 < high)
    assert sum(covered) >= 90


def test_a_private_model_without_held_out_rows_has_no_score():
    result = answer(PRIVATE, sites(tables(), is_private=True, holdout=0)).result
    assert result.values["noised_score"] is None


def vectors_of(site, totals):
    """What a site yields if it is sent these totals."""
    own = plan(SHORT.question(), site, roster_of(3))
    program = own.start()
    vectors = [next(program)]
    vectors += [program.send(total) for total in totals[:-1]]
    return own, vectors


@pytest.mark.slow
@LABELS
def test_no_row_moves_a_sum_by_more_than_was_charged(label):
    is_private = label is not COST  # also a site without --epsilon holds rows out one by one
    rows = graded(tables((30, 30, 30)))
    members = sites(rows, spec_of(label), is_private)
    totals = answer(SHORT, members).totals
    own, before = vectors_of(members[0], totals)
    assert all(isinstance(one, Noised) for one in before)
    made = Counter((1.0, one.sigma) for one in before)
    assert made == Counter(own.releases) + Counter(own.releases_apart)
    assert epsilon(own.releases, 1e-5) == pytest.approx(1) and epsilon(own.releases, 1e-5) <= 1
    assert epsilon(own.releases_apart, 1e-5) <= 1
    sides = set()
    for seed in range(12):
        odd = graded([patients(1, seed)])[0][0] | {"pulse": 10.0 ** (8 * seed), "cost": -1e30}
        (larger,) = sites([[*rows[0], odd]], spec_of(label), is_private)
        pairs = zip(vectors_of(larger, totals)[1], before, strict=True)
        *steps, score = (np.linalg.norm(one.vector - other.vector) for one, other in pairs)
        assert max(*steps, score) <= 0.999 + 1e-5
        assert max(steps) < 1e-9 or score < 1e-9
        sides.add(score > 1e-9)
    assert sides == {True, False}
