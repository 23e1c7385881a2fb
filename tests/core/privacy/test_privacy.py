"""The accountant against closed forms, dp-accounting's vectors and Opacus; the budget's cohorts."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.config import PrivacyConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.core.privacy.privacy import epsilon, members_found, sigma_for
from p2pfl.errors import LearnerError


@pytest.mark.parametrize(
    ("q", "sigma", "steps", "reference"),
    [
        (1, 10, 100, 4.377),
        (0.01, 1.1, 10_000, 5.632),
        (0.1, 1, 1000, 27.16),
        (0.1, 2, 1000, 8.947),
        (0.22, 4, 1000, 9.345),
    ],
)
def test_epsilon_is_near_that_of_dp_accounting_and_never_below(q, sigma, steps, reference):
    assert (
        reference <= epsilon({(q, sigma): steps}, 1e-5) <= reference * (1.02 if q < 1 else 1.0002)
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("q", "sigma", "steps"), [(0.1, 2, 30), (0.004, 0.8, 5000), (0.9, 20, 300)]
)
def test_epsilon_is_that_of_opacus_at_the_same_orders(q, sigma, steps):
    rdp = pytest.importorskip("opacus.accountants.analysis.rdp", reason="opacus is not installed")
    orders = list(range(2, 64))
    total = rdp.compute_rdp(q=q, noise_multiplier=sigma, steps=steps, orders=orders)
    reference, _ = rdp.get_privacy_spent(orders=orders, rdp=total, delta=1e-5)
    assert epsilon({(q, sigma): steps}, 1e-5) == pytest.approx(reference, rel=1e-8)


@pytest.mark.parametrize(
    ("eps", "sigma", "found"), [(1, 64.62, 0.02), (3, 24.09, 0.054), (8, 10.4, 0.255)]
)
def test_sigma_and_the_membership_inference_bound_of_a_plan(eps, sigma, found):
    assert sigma_for(eps, 1e-5, 300) == pytest.approx(sigma, abs=0.01)
    assert members_found({(1, sigma): 300}, 1e-5) == pytest.approx(found, abs=0.001)


def admit(budget, *bounds, has_ids=True):
    ids = np.arange(*bounds, dtype=np.uint64)
    budget.admit(len(ids), lambda count, _: count, ids if has_ids else None)


def spend(budget):
    return [len(budget.take()[0]) for _ in range(budget.steps_left)]


@pytest.mark.parametrize("plan", [{"steps": 1}, {"steps": 700}, {"steps": 20, "sample_rate": 0.1}])
def test_a_plan_spends_its_epsilon_and_no_more(plan):
    admit(budget := Budget(PrivacyConfig(epsilon=3, **plan)), 100)
    assert len(spend(budget)) == plan["steps"]
    assert 2.999 < budget.spent <= 3
    with pytest.raises(LearnerError, match="is spent"):
        budget.take()


def test_new_ids_have_their_own_budget_once_they_seem_enough():
    admit(budget := Budget(PrivacyConfig(epsilon=3, steps=4)), 100)
    budget.take()
    admit(budget, 101)
    assert len(budget.take()[0]) == 100, "a single one waits for more"
    admit(budget, 20, 150)
    assert spend(budget) == [130, 130, 50, 50]


def test_only_the_noisy_count_decides_whether_new_records_begin():
    admit(budget := Budget(PrivacyConfig(epsilon=3, steps=4)), 100)
    spend(budget)
    budget.admit(900, lambda count, _: 0, np.arange(900, dtype=np.uint64))
    assert (budget.steps_left, budget.waiting) == (0, 800)


def test_without_ids_all_records_share_one_budget_and_later_ids_do_not_renew_it():
    admit(budget := Budget(PrivacyConfig(epsilon=3, steps=4)), 100, has_ids=False)
    budget.take()
    admit(budget, 500, has_ids=False)
    assert spend(budget) == [500, 500, 500]
    for has_ids in (False, True):
        admit(budget, 1000, 2000, has_ids=has_ids)
        assert budget.steps_left == 0


def test_a_stated_number_of_records_scales_the_steps():
    admit(budget := Budget(PrivacyConfig(epsilon=3, records=5000)), 100, has_ids=False)
    assert budget.take()[1] == 5000


def test_records_that_share_an_id_take_no_part():
    budget = Budget(PrivacyConfig(epsilon=3))
    budget.admit(4, lambda count, _: count, np.array([7, 8, 7, 9], np.uint64))
    assert budget.take()[0].tolist() == [1, 3]


@pytest.mark.extended
@given(
    st.lists(
        st.tuples(
            st.integers(0, 60),
            st.integers(1, 60),
            st.integers(2, 6),
            st.integers(0, 6),
            st.booleans(),
        ),
        max_size=5,
    )
)
def test_no_record_exceeds_its_epsilon_over_any_runs_and_plans(runs):
    ledger, mu_squared = None, np.zeros(120)
    for first, size, plan, steps, has_ids in runs:
        budget = Budget(PrivacyConfig(epsilon=3, steps=plan), ledger)
        admit(budget, first, first + size, has_ids=has_ids)
        for _ in range(min(steps, budget.steps_left)):
            mu_squared[first + budget.take()[0]] += budget.sigma**-2
        ledger = budget.ledger
    assert mu_squared.max() <= sigma_for(3, 1e-5, 1) ** -2


@pytest.mark.parametrize(("sample_rate", "found"), [(1.0, 0.0540), (0.1, 0.2009)])
def test_the_guarantee_bounds_a_membership_test(sample_rate, found):
    """Phi(mu - 2.326) with mu = 0.719 for epsilon 3, and 0.01 e^3 where records are sampled."""
    admit(budget := Budget(PrivacyConfig(epsilon=3, steps=50, sample_rate=sample_rate)), 100)
    assert budget.guarantee() == (3, pytest.approx(found, abs=1e-3))


def test_unchanged_records_are_not_saved_again():
    saved = []
    admit(budget := Budget(PrivacyConfig(epsilon=3), save=saved.append), 100)
    admit(budget, 100)
    assert len(saved) == 1
