"""The statistics of a private site."""

import numpy as np
import pytest

from p2pfl.config import PrivacyConfig, TableConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.learning.private.private import Mechanism
from p2pfl.products.tables.analytics.noised import all_counts, noised_summary
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.fitting import fit_spec
from tests.products.tables.made_up import learner, patients, site


def private(rows, label="state", seed=0):
    spec = fit_spec([site(patients(300, 9), label).summary]).for_privacy()
    mechanism = Mechanism(Budget(PrivacyConfig(epsilon=3)), np.random.default_rng(seed).bytes)
    return learner(site(rows, label, pinned=spec, holdout=0), spec, mechanism=mechanism)


def released(one):
    return noised_summary(one.mechanism, one.spec, one.examples, epsilon=1)


@pytest.mark.parametrize("label", ["state", "cost"])
def test_any_row_moves_the_counts_by_the_root_of_the_columns(label):
    odd = {"age": 1e99, "ward": "unheard of", "pulse": "", "state": "ill", "cost": -1e50}
    one = private([*patients(20), odd], label)
    for row in range(21):
        counts = all_counts(one.spec, one.examples, np.array([row]))
        assert np.linalg.norm(counts) == 2


def test_one_row_does_not_decide_which_rows_with_equal_features_are_counted():
    rows = [{"ward": row["ward"], "state": row["state"]} for row in patients(600)]
    config = TableConfig(label="state")
    spec = fit_spec([Site(rows, config).summary]).for_privacy()

    def counts(rows):
        examples = Site(rows, config, pinned=spec, is_private=True).examples(spec)
        return all_counts(spec, examples, examples.train)

    for left_out in range(5):
        assert np.abs(counts(rows) - counts(rows[:left_out] + rows[left_out + 1 :])).max() <= 1


@pytest.mark.parametrize("label", ["state", "cost"])
def test_a_release_is_charged_and_close_to_the_truth_on_many_rows(label):
    one = private(patients(2000), label)
    summary = released(one).summary
    exact = one.site.summary.features["pulse"]
    found = summary.features["pulse"]
    assert summary.rows == pytest.approx(2000, abs=40)
    assert (found.mean, found.deviation) == pytest.approx((exact.mean, exact.deviation), abs=1)
    assert found.missing == pytest.approx(exact.missing, abs=30)
    assert one.budget.spent >= 1
    assert 240 < one.budget.steps_left < 270


@pytest.mark.extended
def test_the_counts_have_noise_of_about_the_stated_size():
    one = private(patients(200))
    releases = []
    for _ in range(30):
        one.mechanism.budget = Budget(one.budget.config)
        one.mechanism.budget.admit(200, lambda count, sigma: count)
        releases.append(released(one))
    spread = np.std([release.summary.label.levels["ill"] for release in releases])
    assert 0.6 < spread / releases[0].noise < 1.3
