"""The list of earlier sites fits into a receipt, and says when it may lack one."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.parameters import Entry, Layout
from p2pfl.core.results.ancestry import Ancestry, ancestry_facts, ancestry_of
from p2pfl.core.results.seal import EARLIER, TRAINED, Fact, Seal, pack, unpack_seal
from tests.report.sealed import seal_of


def first_run(sites):
    statements = {f'"Süd", {at}': {} for at in range(sites)}
    return seal_of(Layout((Entry("w", (1,)),)), np.zeros(1), statements, is_signed=False)


def later_run(last, number, leaving, facts=None):
    candidate = replace(last.candidate, run=number, sites=last.candidate.sites[leaving:])
    facts = facts or ancestry_facts(candidate, last)
    receipts = tuple(replace(one, facts=facts) for one in last.receipts[leaving:])
    return unpack_seal(pack(Seal(candidate, receipts)))


def test_of_many_sites_those_that_have_left_are_listed_first():
    first = first_run(50)
    found = ancestry_of(later_run(later_run(first, 2, leaving=2), 3, leaving=1))
    assert found.is_complete
    assert {site.name for site in first.candidate.sites[:3]} <= {*found.sites.values()}


@pytest.mark.parametrize(("number", "leaving"), [(2, 20), (3, 0)], ids=["no room", "a missed run"])
def test_a_list_that_may_lack_a_site_stays_incomplete(number, leaving):
    seal = later_run(first_run(22), number, leaving)
    assert not ancestry_of(seal).is_complete
    assert not ancestry_of(later_run(seal, number + 1, 0)).is_complete


@pytest.mark.parametrize("text", ["[" * 200, '[{"a":1},true]', '[{"a":"\\ud800"},true]', "7"])
def test_a_malformed_list_counts_as_none(text):
    seal = later_run(first_run(1), 2, 0, (Fact(EARLIER, text),))
    assert ancestry_of(seal) == Ancestry({}, is_complete=False)


def test_a_site_that_only_signed_is_no_ancestor():
    first = first_run(3)
    trainers = {site.node: site.name for site in first.candidate.sites[1:]}
    marked = later_run(first, 1, 0, (first.candidate.marks(TRAINED, trainers),))
    assert {*ancestry_of(later_run(marked, 2, leaving=2)).sites.values()} == {*trainers.values()}
