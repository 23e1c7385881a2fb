"""Whole nodes of a swarm with a key, over real HTTP, and members of it that do as they like."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import (
    AbstractAsyncContextManager,
)
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pfl.core.codecs import Encoded, encode
from p2pfl.core.parameters import Vector
from p2pfl.core.trust import new_digest, statement_bytes
from p2pfl.core.wire.messages import (
    Ack,
    Body,
    Exchange,
    Flow,
    Packet,
    Probe,
    Reason,
    Refused,
    Rumour,
    SignedDigest,
    Status,
)
from p2pfl.errors import PeerTimeout
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.node import Node
from p2pfl.ports import Checkpoint, HandlerResult, Response
from tests.lan.live import running
from tests.lan.transport.test_http import FakeService, serving
from tests.node.swarm import Quadratic

SWARM = SwarmKey.new()
LARGE = 40_000
"""Values of a model that is not sent as a whole: 160 kB."""

GHOST = Rumour("9" * 32, ("127.0.0.1:9",), Status.ALIVE, 1)


def member() -> Credentials:
    return Credentials.member(NodeKey.new(), SWARM)


def model(size: int, seed: int = 1) -> Vector:
    return np.random.default_rng(seed).normal(size=size).astype(np.float32)


def running_node(x: Vector, **config: Any) -> AbstractAsyncContextManager[Node]:
    """A node of the swarm that learns nothing, so that only mixing changes its model `x`."""
    return running(
        {"name": "x", "train": {"cycle_min_s": 60, "momentum": 0}, **config},
        member(),
        learner=Quadratic(np.zeros_like(x), learning_rate=0.0),
        saved=Checkpoint(x.copy(), None, None, 100, 100, 10),
    )


def fake_member(
    sender: Credentials, respond: Callable[[Packet], HandlerResult] | None = None, port: int = 0
) -> AbstractAsyncContextManager[HttpTransport]:
    """A member's bare transport, which replies with `respond(packet)`."""

    def ack(received: Packet) -> HandlerResult:
        return Response(replace(received, sender=sender.node, recipient="", body=Ack(100, 100)))

    return serving(FakeService(respond or ack), port=port, credentials=sender)


def packet_to(node: Node, sender: Credentials, home: HttpTransport, body: Body) -> Packet:
    """A packet from `sender` to the node."""
    swarm, layout = node.config.swarm, node.layout.digest
    return Packet(swarm, layout, sender.node, home.address, 1, body, own_steps=100)


def signed_exchange(node: Node, sender: Credentials, x: Vector, seq: int) -> Exchange:
    """An exchange request with a valid signature."""
    payload = encode("float32", x, np.random.default_rng(0))
    digest = new_digest()
    digest.update(payload.data.data)
    message = SignedDigest(sender.node, 1, seq, 100, digest.digest(), b"")
    proof = sender.sign(statement_bytes(node.config.swarm, message))
    return Exchange(seq, 100, 100, 10, 0.0, 0.0, 0.5, payload, 0.0, message.digest, proof)


async def meet(node: Node, sender: Credentials, home: HttpTransport) -> None:
    await home.request(node.transport.address, packet_to(node, sender, home, Probe()))
    assert sender.node in node.members.verified()


# --- a model that arrives in pieces --------------------------------------------------------------


@pytest.mark.parametrize("fault_model", ["byzantine", "crash"])
async def test_members_mix_a_large_model_and_their_sum_stays(fault_model: str) -> None:
    """In robust mode it is judged as a whole, at both ends, though it arrives in pieces."""
    x = model(LARGE)
    apart = 1e-3 * model(LARGE, seed=2)
    exact = {"codec": "float32"}  # a busy machine looks like a slow link, which gets int8
    async with (
        running_node(x, fault_model=fault_model, gossip=exact) as anna,
        running_node(x + apart, fault_model=fault_model, gossip=exact) as boris,
    ):
        anna.members.on_message(boris.id, (boris.transport.address,), 1, 0, 100, anna.clock())
        before = anna.state.x.astype(np.float64) + boris.state.x
        for _ in range(5):
            if anna.state.can_initiate():
                await anna.initiator.exchange(boris.id)
        assert anna.recorder.counters.initiator["flow"] > 0, anna.recorder.counters
        assert boris.recorder.counters.responder["flow"] > 0, boris.recorder.counters
        assert np.allclose(anna.state.x.astype(np.float64) + boris.state.x, before, atol=1e-6)
        left = np.linalg.norm(anna.state.x - boris.state.x)
        assert left < 0.6 * np.linalg.norm(apart)
        # every piece of it was mixed
        moved = anna.state.x != x
        assert moved[:10].any()
        assert moved[-10:].any()
        for node in (anna, boris):
            assert not node.trust.reputation.has_faults
            assert node.state.reply_cache.arriving_bytes == 0


# --- reassigned addresses ------------------------------------------------------------------------


async def test_the_new_owner_of_a_members_address_is_ignored_and_not_penalised() -> None:
    x, boris, carla = model(100), member(), member()

    def lies(received: Packet) -> HandlerResult:
        forged = replace(received, sender=boris.node, recipient="", incarnation=7, rumours=(GHOST,))
        flow = Flow(0, 500, 0.5, 0.0, encode("float32", 0 * x, np.random.default_rng(0)))
        return Response(
            replace(forged, body=flow if isinstance(received.body, Exchange) else Ack(9, 9))
        )

    async with running_node(x) as anna:
        async with fake_member(boris) as home:
            await meet(anna, boris, home)
            port = home.port
        async with fake_member(carla, lies, port):
            assert not await anna.initiator.exchange(boris.node)
            assert anna.recorder.counters.by_peer[boris.node]["unreachable"] >= 1
            assert carla.node not in anna.recorder.counters.by_peer
            assert np.array_equal(anna.state.x, x)
            assert anna.members.status_of(GHOST.node) is None
            (belief,) = anna.members.members()
            assert (belief.node, belief.direct_version) == (boris.node, (1, 0))
            assert not anna.trust.reputation.has_faults


# --- NaN -----------------------------------------------------------------------------------------


def poisoned(x: Vector) -> Vector:
    x = x.copy()
    x[-1] = np.nan
    return x


@pytest.mark.parametrize("size", [100, LARGE, 400_000])
@pytest.mark.parametrize("fault_model", ["byzantine", "crash"])
async def test_a_member_that_sends_nan_is_penalised(size: int, fault_model: str) -> None:
    x, boris = model(size), member()
    async with running_node(x, fault_model=fault_model) as anna, fake_member(boris) as home:
        address = anna.transport.address
        await meet(anna, boris, home)
        for seq in range(9):
            message = signed_exchange(anna, boris, poisoned(x), seq)
            with pytest.raises(PeerTimeout, match=r"400|broke off"):
                await home.request(address, packet_to(anna, boris, home, message))
            if seq == 0:
                status = anna.responder.status()
                assert status["refusals"][boris.node] == {Reason.MALFORMED: 1}
                assert 0 < anna.trust.reputation.points(boris.node, anna.clock()) <= 1
                assert status["suspended"] == {}
        assert set(anna.responder.status()["suspended"]) == {boris.node}
        # all but what came before the bad piece: that flowed, at this end
        assert np.isfinite(anna.state.x).all()
        assert np.allclose(anna.state.x, x, atol=1e-6)


async def test_a_member_that_replies_with_nan_is_penalised() -> None:
    x, boris = model(LARGE), member()

    def lies(received: Packet) -> HandlerResult:
        data = poisoned(0 * x).view(np.uint8)
        flow = Flow(0, 100, 0.5, 0.0, Encoded("float32", LARGE, data))
        return Response(
            replace(received, sender=boris.node, recipient="", incarnation=1, body=flow)
        )

    async with running_node(x) as anna, fake_member(boris, lies) as home:
        await meet(anna, boris, home)
        assert not await anna.initiator.exchange(boris.node)
        refusals = anna.responder.status()["refusals"]
        assert refusals[boris.node][Reason.MALFORMED] >= 1
        assert anna.trust.reputation.points(boris.node, anna.clock()) > 0
        assert np.isfinite(anna.state.x).all()


# --- impersonation -------------------------------------------------------------------------------


async def test_an_impersonator_is_penalised_and_its_victim_is_not() -> None:
    boris, carla = member(), member()
    async with running_node(model(100)) as anna, fake_member(boris) as home:
        with pytest.raises(PeerTimeout, match="400: sender is"):
            await home.request(anna.transport.address, packet_to(anna, carla, home, Probe()))
        await home.request(anna.transport.address, packet_to(anna, boris, home, Probe()))
        refusals = anna.responder.status()["refusals"]
        assert refusals[boris.node] == {Reason.MALFORMED: 1}
        assert carla.node not in refusals
        assert anna.trust.reputation.points(carla.node, anna.clock()) == 0
        assert carla.node not in anna.members.live()


async def test_indirect_probes_cannot_scan_the_network() -> None:
    """Neither through a rumoured address, nor through one that a member claims."""
    boris, carla = member(), member()

    async def opened(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"SSH-2.0-secret\r\n")
        writer.close()

    server = await asyncio.start_server(opened, "127.0.0.1", 0)
    async with server, running_node(model(100)) as anna, fake_member(boris) as home:
        there = anna.transport.address
        victim = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        ghost = replace(GHOST, addresses=(victim,))
        ask = replace(packet_to(anna, boris, home, Probe(ghost.node)), rumours=(ghost,))
        reply = await home.request(there, ask)
        assert (reply.sender, reply.body) == (
            anna.id,
            Refused(Reason.UNREACHABLE, "the target is not a verified member"),
        )
        await home.request(there, replace(packet_to(anna, boris, home, Probe()), address=victim))
        assert anna.members.addresses(boris.node)[0] == victim
        async with fake_member(carla) as other:
            reply = await other.request(there, packet_to(anna, carla, other, Probe(boris.node)))
        assert (reply.sender, reply.body) == (
            anna.id,
            Refused(Reason.UNREACHABLE, "that member did not answer"),
        )
