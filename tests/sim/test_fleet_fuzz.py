"""Some seeds of the search over what operators do, and that it finds faults that are planted."""

import logging
from dataclasses import replace

import pytest

from p2pfl.core.results import provenance
from p2pfl.core.results.origin import Relation
from p2pfl.fleet import origins
from p2pfl.node import start
from p2pfl.node.members import record
from p2pfl.node.members.spreading import Spreading
from p2pfl.products.tables.spec.agreement import Offer
from p2pfl.results.replacements import Replacements
from tests.sim import fleet_fuzz, last_release
from tests.sim.fleet_kinds import INSISTING, LOADING, Kinds, kinds_of
from tests.sim.fuzz import report
from tests.tiers import extended_case

pytestmark = pytest.mark.slow

FOUND = {
    15: "a restore replaced a training that it had nothing to do with",
    26: "after a retirement, a seal hid a newcomer",
    40: "a seal that was stored late hid a newcomer",
    42: "the kept model lacked what its node had trained alone",
    44: "a newcomer with an absent member's name ended the keeping of its classes",
    100: "two strangers mixed and stayed strangers, so a discarded model came back",
    4197: "a node died when all who had trained its shared model were denied",
    4398: "two nodes swapped their origins at the start, so a restore at one bound nobody",
    5230: "a seal from during a retirement hid the member that had come back",
}


@pytest.fixture(autouse=True)
def _quiet():
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.ci_cases("42", "44", "4398")
@pytest.mark.parametrize("seed", FOUND)
def test_seeds_that_have_found_a_fault_pass(seed):
    result = fleet_fuzz.play(seed, Kinds())
    assert not result.failures, report("fleets", seed, result)


FOUND_AT_OTHER_KINDS = {
    18: "a table's spec kept a denied site",
    82: "sites gave up a new relay after one lost probe",
    216: "a loop gave its spoilt weights the rank of a restore",
    1013: "a new scaling made a relay forget the classes of the absent",
    2045: "a new spec came before a restore was answered, which then ran twice",
    3041: "a restore at a stopped site brought a denied one back into the spec",
    3044: "a site that a relay had denied never told it of its model again",
    3091: "after its first exchange with a relay, a node kept a mean without its lone training",
    4044: "a newcomer left out both of two sites that denied each other",
    5128: "a restore met a new spec",
}


@pytest.mark.ci_cases("1013", "3091", "5128")
@pytest.mark.parametrize("seed", FOUND_AT_OTHER_KINDS)
def test_seeds_that_have_found_a_fault_at_other_kinds_of_node_pass(seed):
    result = fleet_fuzz.play(seed)
    assert not result.failures, report("fleets", seed, result)


@pytest.mark.extended
def test_a_relay_that_has_just_caught_up_keeps_all_that_a_restore_takes_from_it():
    result = fleet_fuzz.play(5263, replace(kinds_of(5263), older=frozenset()))
    assert not result.failures, report("fleets", 5263, result)


@pytest.mark.extended
def test_a_fleet_with_a_node_of_the_last_release_passes():
    if not last_release.is_available():
        pytest.skip(f"needs git, and the commit {last_release.COMMIT} in the history")
    result = fleet_fuzz.play(96)
    assert "last release" in " ".join(result.story)
    assert not result.failures, report("fleets", 96, result)


def test_a_fault_of_a_tables_site_is_found(monkeypatch):
    monkeypatch.setattr(Offer, "has_any_of", lambda *_: False)
    assert "statistics of the denied" in " ".join(fleet_fuzz.play(18).failures)


def test_loops_that_start_from_their_own_weights_keep_a_denial_or_that_is_found(monkeypatch):
    kinds = kinds_of(32)
    kinds = replace(kinds, of=tuple(INSISTING if one == LOADING else one for one in kinds.of))
    assert not fleet_fuzz.play(32, kinds).failures
    monkeypatch.setattr(start, "with_members_of", lambda _, model: model)
    assert "for not denied" in " ".join(fleet_fuzz.play(32, kinds).failures)


def replacing_by_name(absent, present, **_):
    return {node for node, name in absent.items() if name in present.values()}


PLANTED = {
    "dropped its training": (15, origins, "relation", lambda *_: Relation.UNKNOWN),
    "takes a seal for its result": (26, provenance, "_lacks_member", lambda *_: False),
    "for not retired": (26, Spreading, "extensions_for", lambda *_: {}),
    "has not kept what it lost": (42, Replacements, "add", lambda *_: None),
    "what a restore has discarded": (100, origins.Origin, "restored", lambda self, *_, **__: self),
    "does not keep the class": (44, record, "replaced_members", replacing_by_name),
}


@pytest.mark.ci_cases("takes a seal for its result")
@pytest.mark.parametrize(
    "failure", [extended_case(one) if one == "for not retired" else one for one in PLANTED]
)
def test_a_planted_fault_is_found(failure, monkeypatch):
    seed, *planted = PLANTED[failure]
    monkeypatch.setattr(*planted)
    assert failure in " ".join(fleet_fuzz.play(seed, Kinds()).failures)


@pytest.mark.extended
def test_a_shrunk_story_is_shorter_and_still_fails(monkeypatch):
    seed, *planted = PLANTED["does not keep the class"]
    monkeypatch.setattr(*planted)
    whole, shrunk = fleet_fuzz.play(seed, Kinds()), fleet_fuzz.play_shrunk(seed, Kinds())
    assert shrunk.failures
    assert len(shrunk.story) < len(whole.story)
