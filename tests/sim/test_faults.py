"""Ways that differ from the rest: which one counts, and what repairing them sets free."""

from __future__ import annotations

import pytest

from p2pfl.sim.faults import Link, Links


def way(**changes: object) -> Link:
    return Link(frozenset({"a"}), frozenset({"b"}), **changes)  # type: ignore[arg-type]


def test_a_way_has_a_direction() -> None:
    ways = Links()
    cut = ways.cut(["a"], ["b", "c"])
    assert list(ways.between("a", "c")) == [cut]
    assert list(ways.between("c", "a")) == []
    assert list(ways.between("b", "c")) == []


def test_islands_are_cut_off_both_ways_and_not_within() -> None:
    ways = Links()
    cuts = ways.partition(["a", "b"], ["c"], ["d"])
    assert len(cuts) == 6
    for source, target in ("ac", "ca", "bd", "db", "cd", "dc"):
        assert [found.is_cut for found in ways.between(source, target)] == [True]
    assert list(ways.between("a", "b")) == []
    ways.repair(*cuts)
    assert list(ways.between("a", "c")) == []


def test_repairing_one_fault_leaves_the_other_that_looks_the_same() -> None:
    ways = Links()
    first, second = ways.cut(["a"], ["b"]), ways.cut(["a"], ["b"])
    ways.repair(first)
    assert list(ways.between("a", "b")) == [second]


def test_of_several_over_the_same_pair_the_last_one_comes_last() -> None:
    ways = Links()
    found = [ways.open(way(latency_s=latency_s)) for latency_s in (0.1, 0.2)]
    assert list(ways.between("a", "b")) == found


def test_what_was_repaired_cannot_be_repaired_again() -> None:
    ways = Links()
    cut = ways.cut(["a"], ["b"])
    ways.repair(cut)
    with pytest.raises(ValueError, match="not in list"):
        ways.repair(cut)
