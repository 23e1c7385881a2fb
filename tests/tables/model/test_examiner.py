"""The shift of a table's model towards the labels of all sites."""

import numpy as np
import pytest

from p2pfl.core.results.statement import shifted
from p2pfl.tables.model.examiner import Tally
from p2pfl.tables.spec.fitting import fit_spec
from tests.tables.made_up import learner, patients, site, trained


def mean_prediction(learners, weights):
    parts = [
        one.network.predict(weights, one.examples.encoder, one.examples.train) for one in learners
    ]
    return np.concatenate(parts).mean(axis=0)


@pytest.mark.parametrize(("label", "severe"), [("state", False), ("state", True), ("cost", False)])
def test_two_shifts_take_the_mean_prediction_to_that_of_all_labels(label, severe):
    rows = [
        patients(400, at, ages=ages, severe=severe) for at, ages in enumerate([(20, 55), (45, 80)])
    ]
    sites = [site(one, label) for one in rows]
    spec = fit_spec([one.summary for one in sites])
    learners = [learner(one, spec) for one in sites]
    targets = np.concatenate([one.examples.targets[one.examples.train] for one in learners])
    if spec.classes:
        true, unit = np.bincount(targets) / len(targets), 1.0
    else:
        true, unit = targets.mean() * spec.label.deviation + spec.label.mean, spec.label.deviation
    weights = trained(learners[0], 15)
    before = np.abs(mean_prediction(learners, weights) - true).max() / unit
    for _ in range(2):
        at, shift = learners[0].examiner.shift([one.examiner.tally(weights) for one in learners])
        weights = shifted(weights, at, shift.tobytes())
    after = np.abs(mean_prediction(learners, weights) - true).max() / unit
    assert after < 0.02 < before / 3


def test_a_tally_does_not_tell_how_few_rows_a_small_class_has():
    rows = patients(200, ages=(20, 25))
    told = set()
    for ill in (2, 7):
        labelled = [row | {"state": "ill" if at < ill else "well"} for at, row in enumerate(rows)]
        one = learner(site(labelled, holdout=0))
        told.add(round(Tally.unpack(one.examiner.tally(one.initial())).true[0], 3))
    assert told <= {0.025}


def test_tallies_that_are_damaged_or_of_another_label_shift_nothing():
    one = learner(site(patients(50)))
    other = Tally(rows=9, true=(1.0,) * 3, predicted=(0.0,) * 3).pack()
    assert not one.examiner.shift([b"", b"broken", other])[1].any()
