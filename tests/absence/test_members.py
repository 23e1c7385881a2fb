"""Who trains, who is away, and who is given up."""

import pytest

from p2pfl.core.membership.peer_table import Peer
from p2pfl.core.results.provenance import Provenance
from p2pfl.node.members.record import GIVEN_UP_S
from tests.absence.test_contributors import Watched


@pytest.mark.parametrize(
    ("how", "after_s"), [("silent", 1), ("left", 1), ("stalled", 32), ("idle", 32)]
)
def test_a_member_is_away_since_its_last_step(how, after_s):
    swarm = Watched("abc")
    record = swarm.contributors.record
    swarm.after(after_s - 1, **{how: "c"})
    assert not record.away
    swarm.after(1, **{how: "c"})
    assert (record.present, record.away, record.known["c"].date) == ({"b"}, {"c"}, 1100)
    swarm.after(1)
    assert not record.away


def test_an_excluded_member_is_neither_away_nor_waited_for_but_others_still_are():
    swarm = Watched("abcd")
    swarm.contributors.denied.add("d")
    assert swarm.after(5, left="cd") is None
    assert swarm.contributors.record.away == {"c"}
    assert swarm.after(5, left="d") == "abc"


def test_a_member_stays_given_up_over_a_restart_whatever_peers_say_until_it_trains():
    before, swarm = Watched("abc"), Watched("ab")
    before.now += GIVEN_UP_S
    before.after(1, silent="c")
    saved = Provenance(0, 0).with_node_state(
        members=before.contributors.record.saved("", before.now)
    )
    record = swarm.contributors.record
    record.restore(saved, [""], swarm.now)
    swarm.peers.present = lambda: ["a", "b"]
    swarm.after(1, silent="ce")
    for node in "ce":
        record.on_told(node, node, swarm.now, 0, b"")
    swarm.after(1, silent="ce")
    assert record.away == {"e"}
    swarm.steps["c"] = 0
    swarm.after(1, silent="e")
    assert record.present == {"b", "c"}


def test_a_member_that_was_there_when_a_peer_told_of_its_absent_namesake_has_not_replaced_it():
    swarm = Watched("ab")
    record = swarm.contributors.record
    swarm.peers.present = lambda: ["a", "b"]
    swarm.after(1, silent="c")
    record.on_told("c", "b", -10, 0, b"")
    swarm.after(1, silent="c")
    assert record.away == {"c"}


def test_a_live_member_for_which_a_full_table_has_no_room_is_neither_away_nor_waited_for():
    swarm = Watched("abcd")
    record = swarm.contributors.record
    record._limit = 3
    del swarm.steps["d"]
    assert swarm.after(5, silent="d") == "abc"
    assert not record.away


def test_a_record_that_is_full_of_former_members_takes_and_keeps_an_absent_one():
    swarm = Watched("ab")
    record = swarm.contributors.record
    swarm.peers.present = lambda: ["a", "b"]
    for number in range(16):
        former = record.member(f"former {number}")
        former.joined_at, former.trained_at, former.is_given_up = 0, swarm.now, True
    record.on_told("x", "x", 0, 0, b"")
    swarm.after(1)
    assert record.away == {"x"}


def test_hearsay_only_adds_to_what_a_member_has_stated_of_its_classes():
    record = Watched("ab").contributors.record
    record._peers.present = lambda: ["a", "b"]
    record.member("x").stated = bytes([0, 9, 0])
    record.on_told("x", "x", 0, 0, bytes([0, 2, 5]))
    assert record.known["x"].stated == bytes([0, 9, 5])


def test_a_member_that_has_joined_by_rumour_is_named_once_it_has_spoken():
    record = Watched("a").contributors.record
    for name in "b", "boris", "b":
        record.observe([Peer("a", "a", 1, True), Peer("b", name, 1, True)], 101, 101)
    assert [one.name for one in record.changes] == ["boris"]
