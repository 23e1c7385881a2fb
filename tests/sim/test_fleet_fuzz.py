"""Some seeds of the search over what operators do, and that it finds faults that are planted."""

import logging

import pytest

from tests.sim import fleet_fuzz
from tests.sim.fuzz import report

pytestmark = pytest.mark.slow

FOUND = {
    15: "a restore replaced a training that it had nothing to do with",
    26: "after a retirement, a seal hid a newcomer",
    44: "a newcomer with an absent member's name ended the keeping of its classes",
}


@pytest.fixture(autouse=True)
def _quiet():
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("seed", FOUND)
def test_seeds_that_have_found_a_fault_pass(seed):
    result = fleet_fuzz.play(seed)
    assert not result.failures, report("fleets", seed, result)
