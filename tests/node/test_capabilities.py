"""Nodes send what version 8 lacks only to peers that announced that they read it."""

import asyncio

import pytest

from p2pfl.core.wire.messages import Probe
from p2pfl.errors import PeerTimeout, UnknownMessageError
from tests.node.swarm import TransportProxy, targets, virtual

GREETING = {"greeting": b"hello"}


class Failing(TransportProxy):
    error = None

    async def request(self, *args):
        if self.error is not None:
            raise self.error
        return await self.inner.request(*args)


@virtual
async def test_extensions_go_only_to_peers_that_announced_them(swarm):
    ours, new, old = swarm.start_all_averaging(targets(3))
    old.rpc.announced = 0
    assert not ours.rpc.packet(Probe(), new.id, GREETING).extensions, "not heard yet"
    await asyncio.sleep(3)
    assert ours.rpc.packet(Probe(), new.id, GREETING).extensions == GREETING
    assert not ours.rpc.packet(Probe(), old.id, GREETING).extensions
    assert not ours.rpc.packet(Probe(), None, GREETING).extensions


@virtual
async def test_a_peer_that_may_have_been_downgraded_is_asked_without_extensions(swarm):
    first, second = targets(2)
    ours = swarm.start_averaging("a1", first, around=Failing)
    peer = swarm.start_averaging("b2", second)
    await asyncio.sleep(3)
    ours.transport.error = PeerTimeout("answered 400")
    await ours.rpc.call(peer.id, Probe(), extensions=GREETING)
    assert not ours.rpc.packet(Probe(), peer.id, GREETING).extensions
    ours.transport.error = None
    await ours.rpc.call(peer.id, Probe(), extensions=GREETING)
    assert ours.rpc.packet(Probe(), peer.id, GREETING).extensions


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
