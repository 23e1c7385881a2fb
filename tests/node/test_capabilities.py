"""Nodes leave out releases that are too old, and bear with what a later one sends."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Probe
from p2pfl.core.wire.releases import is_outdated_version
from p2pfl.errors import UnknownMessageError
from p2pfl.ports import PeerAnnouncement
from tests.node.swarm import ManualDiscovery, TransportProxy, targets, virtual
from tests.sim import last_release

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


OF_0_18 = 0x2FD4_8055
"""The capabilities of a node of that release in plain gossip."""


@pytest.mark.parametrize("capabilities", [0, OF_0_18])
@virtual
async def test_an_outdated_node_is_left_out_and_named_once(swarm, caplog, capabilities):
    points = targets(3)
    first, second, old = swarm.start_all_averaging(points)
    old.rpc.announced = capabilities
    await asyncio.sleep(30)
    assert np.array_equal(old.state.x, points[2])
    for node in (first, second):
        assert node.state.x == pytest.approx(points[:2].mean(axis=0), abs=1e-3)
        assert old.id not in node.members.alive()
    text = "it runs an older p2pfl, and must be upgraded to 0.19 or later"
    assert [one.text for one in first.incompatible.others.values()] == [text]
    assert caplog.text.count(f"is left out: {text}") == 2


@virtual
async def test_a_lockstep_of_0_19_is_told_to_upgrade(swarm):
    ours, old = swarm.start_all_averaging(targets(2))
    old.rpc.announced |= Capability.LOCKSTEP.value
    await asyncio.sleep(30)
    assert old.id in ours.incompatible.outdated
    (told,) = old.incompatible.others.values()
    assert "p2pfl on this device must be upgraded to 0.20 or later to train with" in told.text


@virtual
async def test_an_outdated_node_without_a_status_that_calls_by_address_gets_no_weights(swarm):
    points = targets(2)
    ours = swarm.start_averaging("a1", points[0], discovery=ManualDiscovery())
    given = ManualDiscovery(PeerAnnouncement((ours.transport.address,)))
    caller = swarm.start_averaging("b2", points[1], discovery=given, status={"enabled": False})
    caller.rpc.announced = OF_0_18
    await asyncio.sleep(10)
    assert caller.id in ours.incompatible.outdated
    assert not (caller.state.mixes or ours.state.mixes)


@virtual
async def test_an_upgraded_node_is_taken_in(swarm):
    ours, other = swarm.start_all_averaging(targets(2))
    upgraded, other.rpc.announced = other.rpc.announced, OF_0_18
    await asyncio.sleep(5)
    other.rpc.announced = upgraded
    await asyncio.sleep(60)
    assert ours.state.mixes
    assert not (ours.incompatible.others or ours.incompatible.outdated)


def test_only_versions_before_the_oldest_are_outdated():
    assert all(map(is_outdated_version, ["0.18.0", "0.2.0", "", None, 18]))
    assert not any(map(is_outdated_version, ["0.19.0", "0.100.1", "1.0.0rc1"]))


def test_no_bit_means_something_else_than_in_the_last_release():
    if not last_release.is_available():
        pytest.skip(f"needs git, and the commit {last_release.COMMIT} in the history")
    theirs = last_release.module(last_release.LAST, "core.wire.capabilities").Capability
    names = {one.value: one.name for one in theirs}
    assert [one for one in Capability if names.get(one.value, one.name) != one.name] == []
