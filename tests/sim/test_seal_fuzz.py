"""Some seeds of the search for faults of sealing, and that it finds faults that are planted."""

import pytest

from p2pfl.core.results import provenance
from p2pfl.core.results.seal import Seal
from p2pfl.node.result_store import ResultStore
from p2pfl.results.credit import Credit
from p2pfl.results.seals.rules.attendance import RunAttendance
from p2pfl.results.seals.rules.known_seals import KnownSeals
from p2pfl.results.seals.sealer import Sealer
from tests.sim.seal_fuzz import failures_of

SLOW = pytest.mark.slow


@pytest.mark.ci_cases("148", "1106")
@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, 9, *(pytest.param(n, marks=SLOW) for n in (2, 13, 130, 148, 1106))]
)
def test_all_sites_end_with_one_model(seed):
    assert failures_of(seed) == []


async def stating_without_writing(results, weights, seal, found):
    return True


def taking_any_other_seal(seals):
    return [seal for seal in seals.current if seal != seals._ledger.own.result]


def crediting_the_signers(sealer, keys=None):
    return {site.node: site.name for site in sealer.sealing.roster.sites}


PLANTED = {
    "is not on its disk": (ResultStore, "keep_sealed", stating_without_writing),
    "has lost its result": (KnownSeals, "better", taking_any_other_seal),
    "would export another model": (provenance.Sealed, "is_agreed", False),
    "status 0 and two models": (Seal, "shortfall", ""),
    "credits a site that has not trained": (Sealer, "trained_by", crediting_the_signers),
    "does not credit a site": (Credit, "on_exchange", lambda *_: None),
    "weights from another run": (Sealer, "is_of_other_run", lambda sealer, peer: False),
    "not trained the model in run 2": (Credit, "enter_run", lambda credit, number: False),
    "without a listed site": (RunAttendance, "lacking_in", lambda self, given: []),
}
FIRST_SEED = {
    "status 0 and two models": 3,
    "weights from another run": 69,
    "not trained the model in run 2": 13,
    "without a listed site": 9,
}
"""Where to begin the search for a fault that few seeds show."""


@pytest.mark.ci_cases
@SLOW
@pytest.mark.parametrize("failure", PLANTED)
def test_a_planted_fault_is_found(failure, monkeypatch):
    monkeypatch.setattr(*PLANTED[failure])
    first = FIRST_SEED.get(failure, 0)
    assert any(failure in " ".join(failures_of(seed)) for seed in range(first, first + 100))
