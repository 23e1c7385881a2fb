"""Who counts as a member and as a trainer, and what a peer's latest packet said."""

from p2pfl.core.membership.peer_table import Peer, PeerTable
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Packet, Probe
from tests.core.membership.views import DEAD, SUSPECT, rumour_of, view


def table_of(members):
    return PeerTable("a", members, limit=8, is_banned=lambda _: False, last_addresses={})


def packet(sender, **header):
    return Packet("swarm", "layout", sender, f"{sender}:1", 1, Probe(), **header)


def test_suspects_and_rumoured_peers_are_members_but_no_trainers():
    members = view("bcd")
    table = table_of(members)
    assert list(table.trainers()) == ["b", "c", "d"]
    members.on_rumours([rumour_of("c", SUSPECT), rumour_of("d", DEAD), rumour_of("e")], "b", 60.0)
    assert list(table.trainers()) == ["b"]
    assert [*filter(table.is_member, "bcdef")] == ["b", "c", "e"]
    assert [*filter(table.has_met, "bcdef")] == ["b", "c"]
    assert table.present() == ["a", "b", "c", "e"]
    assert table.unsuspected() == {"a", "b", "e"}


def test_a_node_with_one_suspect_is_alone_but_has_a_partner():
    members = view("b")
    table = table_of(members)
    assert not table.is_alone()
    members.on_rumours([rumour_of("b", SUSPECT)], "c", 0.0)
    assert (table.is_alone(), table.has_partner()) == (True, True)
    members.on_rumours([rumour_of("b", DEAD)], "c", 60.0)
    assert not table.has_partner()


def test_a_peer_is_listed_with_its_name_and_steps():
    members = view("")
    members.on_message("b", ("b:1",), 3, 0, 70, 0.0, "north")
    table = table_of(members)
    assert table.peers() == [table.peer("b")] == [Peer("b", "north", 70, is_member=True)]
    assert (table.incarnation_of("b"), table.incarnation_of("c")) == (3, -1)


def test_each_packet_replaces_what_a_peer_has_said_of_its_data_and_its_plan():
    table = table_of(view("b"))
    table.on_packet(packet("b", samples=40, is_metered=True), 5.0)
    assert (table.trainers()["b"].samples, table.metered) == (40, {"b": 5.0})
    table.on_packet(packet("b", capabilities=Capability.NO_DATA.value), 6.0)
    assert (table.trainers(), table.metered) == ({}, {})


def test_a_peer_that_returns_without_a_capability_loses_it():
    table = table_of(view("b"))
    table.on_packet(packet("b", capabilities=Capability.SEALS.value), 0.0)
    assert table.supports("b", Capability.SEALS)
    table.on_packet(packet("b"), 1.0)
    assert not table.supports("b", Capability.SEALS)
