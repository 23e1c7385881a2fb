"""A node survives and records an exception that a peer triggers, and loses no exchange."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest

from p2pfl.core.codecs import Bytes, encode
from p2pfl.core.events import Exchanged, Fault, Stopped
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.parameters import CHUNK
from p2pfl.core.trust import EquivocationProof
from p2pfl.core.wire.messages import (
    Body,
    Cancelled,
    Exchange,
    Flow,
    Packet,
    Probe,
    QueryOutcome,
    SignedDigest,
)
from p2pfl.node import Node
from p2pfl.ports import Response
from tests.node.swarm import Quadratic, Swarm, TransportProxy, virtual

PEER = "f" * 8


class Bug(Exception):  # noqa: N818 (it is one)
    """An unexpected exception."""


@dataclass
class Buggy(TransportProxy):
    """A transport that raises `Bug` on demand.

    Attributes:
        before, after: request types for which it raises before sending, or after the reply.
        halfway: raise after the first chunk of a reply is mixed.
        has_address: if False, reading `address` raises.
    """

    before: tuple[type[Body], ...] = ()
    after: tuple[type[Body], ...] = ()
    halfway: bool = False
    has_address: bool = True
    raised: int = 0
    sent: list[Packet] = field(default_factory=list)

    @property
    def address(self) -> str:
        if not self.has_address:
            self.fail()
        return self.inner.address

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        self.sent.append(packet)
        if isinstance(packet.body, self.before):
            self.fail()
        reply = await self.inner.request(address, packet, room, None if self.halfway else begin)
        if isinstance(packet.body, self.after):
            self.fail()
        if self.halfway and begin is not None and (mixing := begin(reply)) is not None:
            try:
                mixing.advance(4 * CHUNK)
                self.fail()
            finally:
                mixing.abort()  # as every transport ends what it drives
        return reply

    def fail(self) -> None:
        self.raised += 1
        raise Bug(f"number {self.raised}")


class Pair:
    """Two nodes that only average, the first over a transport with bugs, in a swarm."""

    def __init__(self, swarm: Swarm, size: int = 10, **config: Any) -> None:
        rng = np.random.default_rng(3)
        self.models = rng.normal(size=(2, size)).astype(np.float32)
        self.swarm = swarm
        first, second = self.models
        self.node = swarm.start_averaging("a1", first, around=Buggy, awaits_bugs=True, **config)
        self.buggy = self.node.transport
        swarm.start_averaging("b2", second, **config)

    def bugs(self) -> list[Fault]:
        return [event for event in self.swarm.memories["a1"].of(Fault) if event.kind == "bug"]

    def flows_after(self, at: float) -> int:
        events = self.swarm.memories["a1"].of(Exchanged)
        return sum(e.outcome == "flow" and e.role == "initiator" and e.at > at for e in events)

    async def assert_recovers(self) -> None:
        """Stop raising, wait out the backoff, and check that exchanges resume and keep the mean."""
        self.buggy.before = self.buggy.after = ()
        self.buggy.halfway = False
        healed = self.swarm.network.loop.time()
        await asyncio.sleep(45)
        assert self.flows_after(healed) > 3
        state = self.node.state
        for name in ("a1", "b2"):
            await self.swarm.stop(name)
            assert self.swarm.memories[name].of(Stopped)
        assert len(state.open_exchanges) == 0
        middle = self.models.mean(axis=0)
        assert np.allclose(self.swarm.vectors().mean(axis=0), middle, atol=1e-5)


@virtual
async def test_a_bug_before_sending_releases_the_mixing_budget(swarm: Swarm) -> None:
    pair = Pair(swarm)
    pair.buggy.before = (Exchange,)
    await asyncio.sleep(2)
    assert pair.buggy.raised > 0
    node = pair.node
    assert node.recorder.counters.faults["bug"] == len(pair.bugs()) == pair.buggy.raised
    assert pair.bugs()[0].detail == "exchanges: Bug: number 1"
    assert not node.state.open_exchanges.in_flight
    assert node.state.can_initiate()
    assert node.progress.cycles > 12
    await pair.assert_recovers()


@pytest.mark.slow
@pytest.mark.parametrize(
    "config",
    [{}, {"fault_model": "byzantine", "robust": {"max_distance": 10.0}}],
    ids=["crash", "robust"],
)
@virtual
async def test_a_bug_after_the_reply_is_resolved_and_keeps_the_mean(
    swarm: Swarm, config: dict[str, Any]
) -> None:
    pair = Pair(swarm, **config)
    pair.buggy.after = (Exchange,)
    await asyncio.sleep(2)
    assert pair.bugs()
    await pair.assert_recovers()


@pytest.mark.extended
@virtual
async def test_a_bug_halfway_through_a_flow_leaves_the_rest_to_resolve(swarm: Swarm) -> None:
    pair = Pair(swarm, size=2 * CHUNK + 5)
    pair.buggy.halfway = True
    await asyncio.sleep(2)
    assert pair.bugs()
    await pair.assert_recovers()


@pytest.mark.extended
@virtual
async def test_a_recurring_bug_in_requests_is_survived(swarm: Swarm) -> None:
    pair = Pair(swarm)
    await asyncio.sleep(1)
    pair.buggy.before = (QueryOutcome, Exchange)
    await asyncio.sleep(20)
    # QueryOutcome backs off although it never gets a reply
    assert 0 < len(pair.bugs()) < 60
    assert pair.node.progress.cycles > 45
    await pair.assert_recovers()


@pytest.mark.extended
@virtual
async def test_a_peer_that_triggered_a_bug_is_avoided_and_the_others_are_asked(
    swarm: Swarm,
) -> None:
    pair = Pair(swarm, gossip={"exchanges_per_cycle": 2})
    swarm.start("c3", Quadratic(pair.models[0], 0.0))
    await asyncio.sleep(3)
    bad = swarm.nodes["b2"].id
    pair.buggy.sent.clear()
    request = pair.buggy.request

    async def fail_for_one(address: str, packet: Packet, *args: Any) -> Packet:
        reply = await request(address, packet, *args)
        if isinstance(packet.body, Exchange) and packet.recipient == bad:
            pair.buggy.fail()
        return reply

    pair.buggy.request = fail_for_one  # type: ignore[method-assign]
    began = swarm.network.loop.time()
    await asyncio.sleep(20)
    sent = [p.recipient for p in pair.buggy.sent if isinstance(p.body, Exchange)]
    assert sent.count(bad) == 1
    assert pair.flows_after(began) > 50


@virtual
async def test_a_bug_during_shutdown_skips_neither_checkpoint_nor_leave(swarm: Swarm) -> None:
    pair = Pair(swarm)
    pair.buggy.before = (Exchange, QueryOutcome)
    await asyncio.sleep(2.0)
    pair.buggy.before = (QueryOutcome, Probe)
    swarm.start("c3", Quadratic(pair.models[0], 0.0))
    await asyncio.sleep(2.0)
    assert len(pair.node.state.open_exchanges) > 0
    before = len(pair.bugs())
    await swarm.stop("a1")
    assert swarm.memories["a1"].of(Stopped)
    assert swarm.memories["a1"].saved
    assert {"resolve", "goodbye"} <= {e.detail.split()[0] for e in pair.bugs()[before:]}


@dataclass
class Breaking:
    """A discovery that breaks."""

    async def events(self) -> Any:
        await asyncio.sleep(1)
        raise Bug("of a loop")
        yield


def test_a_bug_that_no_peer_triggered_stops_the_node() -> None:
    swarm = Swarm()

    async def script() -> None:
        swarm.start("a1", Quadratic(np.ones(3, np.float32)), discovery=Breaking())
        await asyncio.sleep(5)

    with pytest.raises(ExceptionGroup) as caught:
        swarm.play(script)
    assert caught.group_contains(Bug, match="of a loop")


def test_an_unexpected_bug_fails_the_test_with_its_own_traceback() -> None:
    swarm = Swarm()

    async def script() -> None:
        pair = Pair(swarm)
        swarm.memories["a1"].awaits_bugs = False
        pair.buggy.before = (Exchange,)
        await asyncio.sleep(5)

    with pytest.raises(Bug) as caught:
        swarm.play(script)
    assert [entry.name for entry in caught.traceback][-2:] == ["request", "fail"]


# --- the responder -------------------------------------------------------------------------------


def request_packet(node: Node, seq: int) -> Packet:
    model = node.state.x + np.float32(0.01)
    payload = encode("float32", model, np.random.default_rng(0))
    body = Exchange(seq, node.state.age, 5, 5, 0.0, 0.0, 0.5, payload)
    return Packet("default", node.layout.digest, PEER, "10.9.9.9:1", 1, body)


@pytest.mark.parametrize("fault_model", ["crash", "byzantine"])
@virtual
async def test_a_reply_that_fails_to_build_has_no_flow_and_is_released(
    swarm: Swarm, fault_model: str
) -> None:
    pair = Pair(swarm, fault_model=fault_model)
    await asyncio.sleep(1)
    node, service = pair.node, pair.node.responder
    before, x = node.state.x.copy(), node.state.x
    request = request_packet(node, 3)
    assert service.admit(request) is None
    pair.buggy.has_address = False
    with suppress(Bug):
        service.handle(request)
    pair.buggy.has_address = True
    assert [event.detail for event in pair.bugs()] == ["the reply to ffffffff: Bug: number 1"]
    response = service.handle(replace(request, body=QueryOutcome(3)))
    assert isinstance(response, Response)
    assert isinstance(response.packet.body, Flow)
    assert not response.packet.body.payload.values().any()
    assert np.array_equal(before, x)
    service.handle(replace(request, body=QueryOutcome(3), floor=4))
    service.admit(replace(request, body=QueryOutcome(5), floor=4))
    assert node.state.reply_cache.find(PEER, 3) is None


@virtual
async def test_the_mixing_of_a_dropped_reply_is_aborted(swarm: Swarm) -> None:
    pair = Pair(swarm)
    await asyncio.sleep(1)
    service = pair.node.responder
    request = request_packet(pair.node, 3)
    assert service.admit(request) is None
    service.handle(request)  # and the answer is dropped
    response = service.handle(replace(request, body=QueryOutcome(3)))
    assert isinstance(response, Response)
    assert isinstance(response.packet.body, Flow)
    assert not response.packet.body.payload.values().any()
    unseen = service.handle(replace(request, body=QueryOutcome(4)))
    assert isinstance(unseen, Response)
    assert unseen.packet.body == Cancelled(4)


# --- evidence ------------------------------------------------------------------------------------


def proof(number: int) -> EquivocationProof:
    statement = SignedDigest(f"{number:08x}", 1, 1, 1, b"a" * 32, b"p" * 96)
    return EquivocationProof(statement, replace(statement, digest=b"b" * 32))


@virtual
async def test_evidence_is_stored_off_the_loop_and_flushed_at_shutdown(swarm: Swarm) -> None:
    # what it runs takes a second each
    node = swarm.start("a1", Quadratic(np.ones(3, np.float32)), step_s=1.0)
    await asyncio.sleep(3)
    for number in range(4):
        node.trust.on_proof(proof(number))
    assert swarm.evidence == []
    await asyncio.sleep(1.5)
    assert swarm.evidence == [proof(0), proof(1)]
    await swarm.stop("a1")
    assert {e.first.node for e in swarm.evidence} == {proof(n).first.node for n in range(4)}


@virtual
async def test_a_failure_to_store_one_proof_does_not_block_the_next(swarm: Swarm) -> None:
    kept = list[EquivocationProof]()

    def keep(evidence: EquivocationProof) -> None:
        if evidence == proof(0):
            raise Bug("of a keeper")
        kept.append(evidence)

    target = np.ones(3, np.float32)
    node = swarm.start("a1", Quadratic(target), evidence=keep, awaits_bugs=True)
    await asyncio.sleep(3)
    for number in range(2):
        node.trust.on_proof(proof(number))
    await asyncio.sleep(1)
    node.trust.on_proof(proof(2))
    await swarm.stop("a1")
    assert set(kept) == {proof(1), proof(2)}
    assert node.recorder.counters.faults["bug"] == 1
