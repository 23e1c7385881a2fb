"""Nodes agree on operators' decisions, also when their tables are full."""

from itertools import permutations

import pytest

from p2pfl.core.results.node_state import Denial, Retirement
from p2pfl.node.members.decision_table import KEPT_MAX, merge, next_version


def test_the_highest_version_wins_in_any_order_and_at_a_tie_the_end_of_a_decision():
    retired, returned = Retirement("a", "a", 2), Retirement("a", "a", 2, has_returned=True)
    allowed, denied = Denial("a", "a", 2, "b", is_lifted=True), Denial("a", "a", 3, "c")
    for *others, winner in (
        (Retirement("a", "a", 1), retired, returned),
        (Denial("a", "a", 2, "c"), allowed),
        (allowed, Denial("a", "a", 3, "b"), denied),
    ):
        for order in permutations([*others, winner]):
            table = {}
            for one in order:
                merge(table, one)
            assert table == {"a": winner}


@pytest.mark.parametrize("today", [1000.5, 5], ids=["in the same second", "by a clock behind"])
def test_a_denial_overrules_the_allowance_that_its_node_knows_of(today):
    table = {"a": Denial("a", "a", 1000, "b", is_lifted=True)}
    again = Denial("a", "a", next_version(table, "a", today), "b")
    merge(table, again)
    assert table == {"a": again}


def test_a_full_table_drops_what_has_ended_first_and_takes_an_entry_by_a_clock_that_is_behind():
    table = {str(at): Retirement(str(at), "x", 1000 + at) for at in range(KEPT_MAX)}
    merge(table, Retirement("7", "x", 1007, has_returned=True))
    for member, dropped in ("new", "7"), ("newer", "0"):
        new = Retirement(member, "x", next_version(table, member, today=5))
        assert [one.node for one in merge(table, new)] == [dropped]
