"""Some seeds of the search for faults of sealing, and that it finds faults that are planted."""

import pytest

from p2pfl.core.results.sealing import Sealing
from p2pfl.node.results.departure import Departure
from p2pfl.node.training.result_store import ResultStore
from tests.sim.seal_fuzz import failures_of

SLOW = pytest.mark.slow


@pytest.mark.parametrize("seed", [0, 9, *(pytest.param(n, marks=SLOW) for n in (2, 6, 7, 8, 10))])
def test_all_sites_end_with_one_model(seed):
    assert failures_of(seed) == []


async def stating_without_writing(results, weights, seal, found):
    return True


def taking_any_other_seal(sealing):
    return [seal for seal in sealing.seals if seal != sealing.ledger.own.result]


PLANTED = {
    "is not on its disk": (ResultStore, "keep_sealed", stating_without_writing),
    "has lost its result": (Sealing, "better_seals", taking_any_other_seal),
    "has not ended": (Departure, "lacking", lambda departure, seal: []),
    "is not signed by all": (Sealing, "waiting_left_s", -1.0),
}
FIRST_SEED = {"has not ended": 19, "is not signed by all": 14}
"""Where to begin the search for a fault that few seeds show."""


@SLOW
@pytest.mark.parametrize("failure", PLANTED)
def test_a_planted_fault_is_found(failure, monkeypatch):
    monkeypatch.setattr(*PLANTED[failure])
    seeds = range(FIRST_SEED.get(failure, 0), 40)
    assert any(failure in " ".join(failures_of(seed)) for seed in seeds)
