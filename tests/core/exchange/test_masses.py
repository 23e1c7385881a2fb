"""Masses follow the members' rows and rules."""

import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.exchange.masses import MassTable, pack_ratio, unpack_ratio
from p2pfl.core.wire.capabilities import Capability
from tests.core.membership.test_peer_table import packet, table_of, view


def masses_beside(capabilities=Capability.MASSES, rows=lambda: 400):
    peers = table_of(view("b"))
    peers.on_packet(packet("b", samples=100, capabilities=int(capabilities)), 0.0)
    return MassTable(NodeConfig(), peers, rows)


def test_the_own_mass_follows_rows_that_change_while_the_members_stay():
    rows = 400
    masses = masses_beside(rows=lambda: rows)
    assert masses.ratio("b") == 2
    rows = 900
    assert masses.ratio("b") == 3


def test_masses_are_the_rows_if_any_member_asks_for_that():
    assert masses_beside(Capability.MASSES | Capability.MASS_BY_ROWS).ratio("b") == 4


def test_beside_a_member_without_masses_there_are_none():
    masses = masses_beside(Capability.DOCUMENTS)
    assert (masses.are_in_force, masses.ratio("b")) == (False, 1)


@pytest.mark.parametrize(("told", "used"), [(2.5, 2.5), (0, 1), (-1, 1), (float("nan"), 1)])
def test_only_a_positive_ratio_is_believed(told, used):
    assert unpack_ratio(pack_ratio(told)) == used
