"""Link overrides: precedence and repair."""

from __future__ import annotations

import pytest

from p2pfl.sim.faults import Link, Links
from tests.sim import link_faults


def link(**changes: object) -> Link:
    return Link(frozenset({"a"}), frozenset({"b"}), **changes)  # type: ignore[arg-type]


def test_a_link_has_a_direction() -> None:
    links = Links()
    cut = link_faults.cut(links, ["a"], ["b", "c"])
    assert list(links.between("a", "c")) == [cut]
    assert list(links.between("c", "a")) == []
    assert list(links.between("b", "c")) == []


def test_partitions_are_cut_both_ways_and_not_within() -> None:
    links = Links()
    cuts = link_faults.partition(links, ["a", "b"], ["c"], ["d"])
    assert len(cuts) == 6
    for source, target in ("ac", "ca", "bd", "db", "cd", "dc"):
        assert [found.is_cut for found in links.between(source, target)] == [True]
    assert list(links.between("a", "b")) == []
    links.repair(*cuts)
    assert list(links.between("a", "c")) == []


def test_repairing_one_fault_leaves_the_other_that_looks_the_same() -> None:
    links = Links()
    first, second = link_faults.cut(links, ["a"], ["b"]), link_faults.cut(links, ["a"], ["b"])
    links.repair(first)
    assert list(links.between("a", "b")) == [second]


def test_overrides_of_one_pair_are_listed_in_order() -> None:
    links = Links()
    found = [links.open(link(latency_s=latency_s)) for latency_s in (0.1, 0.2)]
    assert list(links.between("a", "b")) == found


def test_repairing_a_link_twice_is_an_error() -> None:
    links = Links()
    cut = link_faults.cut(links, ["a"], ["b"])
    links.repair(cut)
    with pytest.raises(ValueError, match="not in list"):
        links.repair(cut)
