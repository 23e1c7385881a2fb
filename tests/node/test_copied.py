"""Detection of a copied identity."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.events import Fault
from p2pfl.core.wire.messages import Probe, Reason
from p2pfl.node.peers import copies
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


@pytest.mark.parametrize("incarnation", [3, 4])
@virtual
async def test_members_show_a_copy_for_as_long_as_it_runs(swarm: Swarm, incarnation: int) -> None:
    b = targets(4)
    desk = swarm.start_averaging("c3", b[2])
    first = swarm.start_averaging("a1", b[0], incarnation=3)
    swarm.start_averaging("b2", b[1], copy_of="a1", incarnation=incarnation)
    far = swarm.start_averaging("d4", b[3])
    for seconds in (12, 100):
        await asyncio.sleep(seconds)
        for node in (desk, far):
            status = node.responder.status()
            assert status["alerts"] == {first.id: ["id in use twice"]}
            assert "copied from a device with the same id" in " ".join(status["warnings"])
    await swarm.stop("a1" if incarnation == 4 else "b2")
    await swarm.stop("b2" if incarnation == 4 else "a1")
    await asyncio.sleep(copies.SILENT_S + 5)
    assert desk.responder.status()["alerts"] == {}


@virtual
async def test_late_packets_are_no_copy_and_one_that_another_member_refuses_is(
    swarm: Swarm,
) -> None:
    desk, member, box = swarm.start_all(3, Quadratic(TARGET))
    await asyncio.sleep(3)
    late = replace(box.rpc.packet(Probe(), to=None), incarnation=0, address="10.9.9.9:4000")
    for _ in range(5):
        assert member.responder.admit(late).body.reason is Reason.INCARNATION
    await asyncio.sleep(6)
    assert member.responder.status()["alerts"] == {}
    member.responder.admit(late)
    await asyncio.sleep(5)
    (warning,) = desk.responder.status()["warnings"]
    assert f"({box.id[:8]}) at 10.9.9.9:4000 is refused" in warning
