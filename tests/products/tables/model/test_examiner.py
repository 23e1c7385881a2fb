"""The shift of a table's model towards the labels of all sites, and the factor on its logits."""

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.products.tables.model.calibration import scale_sums
from p2pfl.products.tables.model.examiner import Tally
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.results.seals.answers import Answers, SealDraft
from p2pfl.results.seals.rules.statement import shifted
from tests.products.tables.made_up import learner, patients, site, trained
from tests.tiers import extended_case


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


def timid_swarm(rare=False, classes=2):
    """Two sites and new rows, whose class follows one of 150 parts; and a model that is timid."""
    rng = np.random.default_rng(3)
    logits = rng.normal(0, 3, (150, classes)) + np.linspace(5 if rare else 0, 0, classes)

    def rows(count):
        parts = rng.integers(150, size=count)
        states = (logits[parts] + rng.gumbel(size=(count, classes))).argmax(axis=1)
        return {"part": [f"K{part}" for part in parts], "state": [f"s{one}" for one in states]}

    sites = [site(rows(1100), ignore=(), holdout=0.4) for _ in range(2)]
    spec = fit_spec([one.summary for one in sites])
    learners = [learner(one, spec) for one in sites]
    weights = learners[0].initial()
    for _ in range(15):
        weights = weights + np.mean([one.step(weights, 40, None).delta for one in learners], axis=0)
    return learners, weights, learner(site(rows(6000), ignore=(), holdout=0), spec)


def drafted(learners, weights, change=lambda tallies: tallies):
    """The weights that the first site proposes to sign, and the rounds that this took."""
    answers = Answers(me="a", config=NodeConfig(), learner=learners[0], signer=None)
    draft = SealDraft(weights, 0, b"", answers.drafts_among([]))
    rounds = 0
    while draft.drafts:
        tallies = change([one.examiner.tally(shifted(*draft[:3])) for one in learners])
        draft = answers.next_draft(draft, draft.base, tallies)
        rounds += 1
    return shifted(*draft[:3]), rounds


def best_factor(new, weights):
    """By search, the factor on the logits that fits new rows best once the bias is refitted."""
    rows = new.examples.train
    logits = np.log(new.network.predict(weights, new.examples.encoder, rows))
    labels = np.eye(logits.shape[1])[new.examples.targets[rows]]

    def loss(factor):
        odds = np.exp(factor * logits)
        for _ in range(30):
            odds /= odds.sum(axis=1, keepdims=True)
            odds *= labels.mean(axis=0) / odds.mean(axis=0)
        return -np.log((odds * labels).sum(axis=1) / odds.sum(axis=1)).mean()

    return min(np.geomspace(0.5, 5, 25), key=loss)


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [extended_case({}), extended_case({"rare": True}), {"classes": 4, "rare": True}],
    ids=str,
)
def test_a_timid_model_is_calibrated_for_new_rows(options):
    learners, weights, new = timid_swarm(**options)
    assert best_factor(new, weights) > 1.4
    assert 0.8 <= best_factor(new, drafted(learners, weights)[0]) <= 1.25


def test_a_site_with_few_held_out_rows_gives_no_sums_of_them():
    one = learner(site(patients(100), holdout=0.05))
    assert Tally.unpack(one.examiner.tally(one.initial())).sums is None
    assert not one.examiner.gives_test_rows


def test_the_sums_do_not_tell_the_held_out_rows_of_a_small_class():
    probabilities = np.random.default_rng(0).dirichlet([1, 1, 1], 60)
    told = {
        scale_sums(np.repeat([0, 1, 2], [40 - few, 20, few]), probabilities).residuals
        for few in (1, 9)
    }
    assert len(told) == 1


@pytest.mark.parametrize("value", [0, 1e100, -1e100])
def test_absurd_sums_leave_the_weights_finite(value):
    one = learner(site(patients(200)))
    size = abs(value)
    sums = {"gradient": value, "curvature": size, "impurity": 0, "expected": (size, 0)}
    sums |= {"growth": (value, 1), "residuals": (-value, value)}
    tally = Tally(rows=9, true=(1, 0), predicted=(0, 1), sums=sums)
    assert np.isfinite(drafted([one], one.initial(), lambda _: [tally.pack()])[0]).all()
