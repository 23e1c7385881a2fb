"""Detection of a copied identity."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from p2pfl.core.events import Fault
from p2pfl.core.wire.messages import Reason
from p2pfl.ports import PeerAnnouncement
from tests.node.swarm import (
    TARGET,
    CountingTransport,
    ManualDiscovery,
    Quadratic,
    Swarm,
    targets,
    virtual,
)


@pytest.mark.parametrize(
    ("signed", "incarnation", "others"),
    [(False, 3, ()), (False, 3, ("c3",)), (True, 3, ("c3",)), (True, 4, ("c3",))],
)
@virtual
async def test_both_copies_warn_without_a_ban_or_mass_drift(
    swarm: Swarm, *, signed: bool, incarnation: int, others: tuple[str, ...]
) -> None:
    b = targets(2 + len(others))
    swarm.network.is_keyed = signed
    for name, model in zip(("a1", "b2", *others), b, strict=True):
        swarm.start_averaging(
            name,
            model,
            copy_of="a1" if name == "b2" else "",
            incarnation=incarnation if name == "b2" else 3,
            signer=signed,
        )
    await asyncio.sleep(5)
    for name in ("a1", "b2"):
        (detail,) = swarm.details(name, "copied", Fault)
        assert f"delete {name}/identity.json" in detail
        assert swarm.nodes[name].responder.status()["warnings"] == [detail]
        assert swarm.nodes[name].id not in swarm.nodes[name].recorder.counters.by_peer
        (other,) = swarm.nodes[name].incompatible.others.values()
        assert other.text == "runs as this node too, from a copy of its state"
    assert not any(swarm.details(name, "copied", Fault) for name in others)
    assert swarm.evidence == []
    for node in swarm.nodes.values():
        assert node.trust.reputation.suspended(1e9) == {}
    await swarm.stop_all()
    assert np.allclose(swarm.vectors().mean(axis=0), b.mean(axis=0), atol=1e-4)


@virtual
async def test_a_route_back_to_ourselves_or_a_stale_address_is_no_copy(swarm: Swarm) -> None:
    b = targets(2)
    node = swarm.start("a1", Quadratic(b[0]))
    swarm.start("b2", Quadratic(b[1]))
    address = node.transport.address
    # a forwarded port leads back to us; a former address of ours now belongs to another node
    await node.peering.check_for_copy((address,))
    await node.peering.check_for_copy((swarm.nodes["b2"].transport.address,))
    assert swarm.details("a1", "copied", Fault) == swarm.details("b2", "copied", Fault) == []


@virtual
async def test_a_restored_backup_is_reported_and_bans_nobody(swarm: Swarm) -> None:
    swarm.start_all(2, Quadratic(TARGET), incarnation=9, signer=True)
    await asyncio.sleep(5)
    await swarm.stop("a1")
    swarm.start("a1", Quadratic(TARGET), incarnation=5, signer=True)
    await asyncio.sleep(5)
    (detail,) = swarm.details("a1", "copied", Fault)
    assert "from a backup, or was copied; stop this node, delete a1/identity.json" in detail
    assert swarm.evidence == []
    assert Reason.EQUIVOCATION not in str(swarm.nodes["b2"].recorder.counters.by_peer)


@virtual
async def test_any_number_of_announcements_of_our_id_cause_few_requests(swarm: Swarm) -> None:
    discovery = ManualDiscovery()
    node = swarm.start("a1", Quadratic(TARGET), discovery=discovery, around=CountingTransport)
    for number in range(500):
        discovery.announce(PeerAnnouncement((f"10.7.{number}.1:80",), node.id))
    await asyncio.sleep(60)
    assert 0 < node.transport.requests.total() < 50


@virtual
async def test_a_copy_is_reported_though_the_two_reach_only_a_third_node(swarm: Swarm) -> None:
    b = targets(3)
    swarm.start_averaging("c3", b[2])
    for name, model in zip(("a1", "b2"), b, strict=False):
        node = swarm.start_averaging(name, model, copy_of="a1" * (name == "b2"), incarnation=3)
        node.transport.site = name
    await asyncio.sleep(10)
    (detail,) = swarm.details("a1", "copied", Fault) + swarm.details("b2", "copied", Fault)
    assert "or was copied; stop this node" in detail
