"""Further seeds and full sizes of checks that `make test` runs in a small form."""

import pytest

from tests.node.swarm import virtual
from tests.node.test_status import check_summaries_under_churn
from tests.scenario.test_shipped import NEAR_QUARTER, holds
from tests.sim.test_fuzz import OPEN, SEEDS, check_seed
from tests.sim.test_invariants import bias, check_that_the_mean_stays


@pytest.mark.parametrize("seed", sorted(set(range(SEEDS, 24)) - OPEN))
def test_invariants_hold_under_random_faults(seed):
    check_seed(seed)


def test_4_the_mean_stays_under_loss_churn_and_delay():
    check_that_the_mean_stays(400)


def test_6_equal_speeds_end_at_the_mean_of_all_optima_without_momentum():
    assert bias(0.0) < 0.11


@virtual(loss_probability=0.2, duplicate_probability=0.1)
async def test_all_summaries_become_correct_under_loss_duplicates_and_churn(swarm):
    await check_summaries_under_churn(swarm, 22)


def test_a_quarter_of_the_model_in_near_keeps_the_bars_of_churn_30():
    holds("churn-30", *NEAR_QUARTER)
