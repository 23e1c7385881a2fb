"""Nodes leave out releases that are too old, and bear with what a later one sends."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.wire.capabilities import ALL, Capability
from p2pfl.core.wire.messages import Probe
from p2pfl.errors import UnknownMessageError
from p2pfl.ports import PeerAnnouncement
from tests.node.swarm import ManualDiscovery, TransportProxy, targets, virtual

GREETING = {"greeting": b"hello"}


class Failing(TransportProxy):
    error = None

    async def request(self, *args):
        if self.error is not None:
            raise self.error
        return await self.inner.request(*args)


@virtual
async def test_extensions_go_only_to_peers_that_were_heard(swarm):
    ours, new = swarm.start_all_averaging(targets(2))
    assert not ours.rpc.packet(Probe(), new.id, GREETING).extensions, "not heard yet"
    await asyncio.sleep(3)
    assert ours.rpc.packet(Probe(), new.id, GREETING).extensions == GREETING
    assert not ours.rpc.packet(Probe(), None, GREETING).extensions


@pytest.mark.parametrize("fault_model", ["crash", "byzantine"])
@virtual
async def test_replies_of_a_later_release_do_not_suspend_a_peer(swarm, fault_model):
    first, second = targets(2)
    ours = swarm.start_averaging("a1", first, around=Failing, fault_model=fault_model)
    peer = swarm.start_averaging("b2", second, fault_model=fault_model)
    await asyncio.sleep(3)
    ours.transport.error = UnknownMessageError("type is 'greeting'")
    for _ in range(100):
        assert (await ours.rpc.call(peer.id, Probe())).packet is None
    assert not ours.trust.is_blocked(peer.id)


def as_release(node, version):
    read = node.status.read_fields
    node.status.read_fields = lambda: read() | {"version": version}


OUTDATED = {
    "no capabilities": (lambda node: setattr(node.rpc, "announced", 0), "0.15 or earlier"),
    "no denials": (
        lambda node: setattr(node.rpc, "announced", ALL | Capability.RETIREMENTS.value),
        "0.15 or earlier",
    ),
    "no version": (lambda node: as_release(node, None), "0.15 or earlier"),
    "0.16": (lambda node: as_release(node, "0.16.0"), "0.16"),
}


@pytest.mark.parametrize(("outdate", "release"), OUTDATED.values(), ids=OUTDATED)
@virtual
async def test_an_outdated_node_is_left_out_and_named_once(swarm, caplog, outdate, release):
    points = targets(3)
    first, second, old = swarm.start_all_averaging(points)
    outdate(old)
    await asyncio.sleep(30)
    assert np.array_equal(old.state.x, points[2])
    for node in (first, second):
        assert node.state.x == pytest.approx(points[:2].mean(axis=0), abs=1e-3)
        assert old.id not in node.members.alive()
    text = f"it runs p2pfl {release}, and must be upgraded to 0.17 or later"
    assert [one.text for one in first.incompatible.others.values()] == [text]
    assert caplog.text.count(f"is left out: {text}") == 2


@pytest.mark.parametrize("version", ["0.16.0", "0.17.0"])
@virtual
async def test_a_node_that_calls_by_address_gets_weights_only_once_its_release_is_known(
    swarm, version
):
    points = targets(2)
    ours = swarm.start_averaging("a1", points[0], discovery=ManualDiscovery())
    given = ManualDiscovery(PeerAnnouncement((ours.transport.address,)))
    caller = swarm.start_averaging("b2", points[1], discovery=given)
    as_release(caller, version)
    await asyncio.sleep(10)
    assert bool(caller.state.mixes) == bool(ours.state.mixes) == (version == "0.17.0")


@pytest.mark.parametrize("version", ["0.17.0", "0.100.1", "1.0.0rc1"])
@virtual
async def test_an_upgraded_node_is_taken_in(swarm, version):
    ours, other = swarm.start_all_averaging(targets(2))
    as_release(other, "0.16.0")
    await asyncio.sleep(5)
    as_release(other, version)
    await asyncio.sleep(60)
    assert ours.state.mixes
    assert not (ours.incompatible.others or ours.incompatible.outdated)
