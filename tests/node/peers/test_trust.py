"""Nodes among byzantine peers: refusals, suspensions, bans and revocations."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest

from p2pfl.core.codecs import encode
from p2pfl.core.events import Exchanged, Notice
from p2pfl.core.exchange.mixing import finish
from p2pfl.core.membership.membership import ProbeRequest
from p2pfl.core.trust import new_digest, revocation_bytes, statement_bytes
from p2pfl.core.wire.messages import (
    Ack,
    Body,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
    Exchange,
    Flow,
    Model,
    ModelReply,
    Packet,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    Revocation,
    SignedDigest,
)
from p2pfl.errors import ConfigError
from p2pfl.lan.addresses import StaticPeers
from p2pfl.node import Node
from p2pfl.ports import Checkpoint, PeerAnnouncement, Response
from p2pfl.sim.host import SimSigner
from tests.node.swarm import FAST, ManualDiscovery, Quadratic, Swarm, override_reply, virtual

SIZE = 100
ROBUST = {"fault_model": "byzantine"}
MEDIAN = {"rule": "median", "window": 4}
SECRET = b"the world's"
ATTACKER = "f" * 8
GOAL = np.random.default_rng(0).normal(size=SIZE).astype(np.float32)
LEARNER = Quadratic(GOAL, 0.02)


def exchange_packet(
    node: Node,
    model: np.ndarray,
    seq: int,
    *,
    sender: str = ATTACKER,
    age: int | None = None,
    sign: bool = False,
    signed_model: np.ndarray | None = None,
) -> Packet:
    """An exchange request from a peer outside the swarm."""
    payload = encode("float32", model.astype(np.float32), np.random.default_rng(0))
    age = node.state.age if age is None else age
    body = Exchange(seq, age, 5, 5, 0.0, 0.0, 0.5, payload)
    if sign:
        digest = new_digest()
        digest.update(
            (payload.data if signed_model is None else signed_model.astype(np.float32)).data.cast(
                "B"
            )
        )
        statement = SignedDigest(sender, 1, seq, body.age, digest.digest(), b"")
        proof = SimSigner(sender, SECRET).sign(statement_bytes("default", statement))
        body = replace(body, digest=digest.digest(), proof=proof)
    layout = node.layout.digest
    return Packet("default", layout, sender, "10.9.9.9:1", 1, body)


def reply_to(node: Node, packet: Packet) -> Any:
    """Pass a packet to a node and return the body of its reply."""
    service = node.responder
    refused = service.admit(packet)
    if refused is not None:
        return refused.body
    reply = service.handle(packet)
    assert isinstance(reply, Response)
    finish(reply.mixing)
    return reply.packet.body


def revoke(node: str) -> Revocation:
    """Return a revocation that is signed with the admission key."""
    message = revocation_bytes(Revocation(node, 0, b""))
    return Revocation(node, 0, SimSigner("x" * 8, SECRET)._mac("admission", message))


def nearby(node: Node, distance: float = 0.01, seed: int = 3) -> np.ndarray:
    way = np.random.default_rng(seed).normal(size=SIZE)
    return node.state.x + distance * way / np.linalg.norm(way)


@dataclass
class MemoryRevocations:
    """A revocation list in memory."""

    new: list[Revocation] = field(default_factory=list)

    def fresh(self) -> tuple[Revocation, ...]:
        new, self.new = self.new, []
        return tuple(new)

    def keep(self, revocation: Revocation) -> None:
        pass


@pytest.mark.extended
@virtual
async def test_members_that_swap_models_aggregate_them_together(swarm: Swarm) -> None:
    swarm.start_all(6, LEARNER, **ROBUST, robust=MEDIAN)
    await asyncio.sleep(30)
    assert np.allclose(swarm.vectors(), GOAL, atol=0.01)
    request = sum(node.recorder.counters.initiator["swap"] for node in swarm.nodes.values())
    assert request > 50
    assert all(node.state.mixes > 10 for node in swarm.nodes.values())


@pytest.mark.extended
@virtual
async def test_flows_beyond_the_agreed_clip_suspend_the_responder(swarm: Swarm) -> None:
    node, other = swarm.start_all(2, LEARNER, **ROBUST, train=FAST)
    await asyncio.sleep(2)
    handle = other.responder.handle

    def forge(packet: Packet) -> Any:
        reply = handle(packet)
        if isinstance(reply, Response) and isinstance(reply.packet.body, Flow):
            finish(reply.mixing)
            reply.packet.body.payload.data.view("<f4")[:] = 9.0
            return Response(reply.packet)
        return reply

    other.responder.handle = forge  # type: ignore[method-assign]
    await asyncio.sleep(30)  # a peer with faults is picked less often
    assert node.id not in other.trust.reputation.suspended(0.0)
    suspended = node.responder.status()["suspended"]
    assert set(suspended) == {other.id}
    assert Reason.CLIP in suspended[other.id]
    events = [e for e in swarm.memories["a1"].of(Notice) if e.kind == "suspended"]
    assert [event.peer for event in events] == [other.id]
    before = dict(node.recorder.counters.initiator)
    await asyncio.sleep(3)
    assert dict(node.recorder.counters.initiator) == before
    refused = reply_to(node, exchange_packet(node, GOAL, 9, sender=other.id))
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.SUSPENDED
    probe = Packet("default", node.layout.digest, other.id, "10.0.0.2:1", 1, Probe())
    assert isinstance(reply_to(node, probe), Ack)
    assert np.linalg.norm(node.state.x - GOAL) < 1


@pytest.mark.parametrize(
    ("header", "body"),
    [
        ({}, {"digest": b"", "proof": b""}),
        ({}, {"proof": b"x" * 96}),
        ({}, {"age": 7}),
        ({"sender": "e" * 8}, {}),
        ({"incarnation": 2}, {}),
    ],
)
@virtual
async def test_an_unsigned_or_altered_request_is_refused(swarm: Swarm, header, body) -> None:
    node = swarm.start("a1", LEARNER, signer=True)
    await asyncio.sleep(2)
    first, second = (exchange_packet(node, nearby(node), seq, sign=True) for seq in (0, 1))
    assert isinstance(reply_to(node, first), Flow)
    refused = reply_to(node, replace(second, body=replace(second.body, **body), **header))
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.PROOF


@virtual
async def test_signing_two_models_for_one_seq_leads_to_a_ban(swarm: Swarm) -> None:
    nodes = swarm.start_all(2, LEARNER, signer=True)
    await asyncio.sleep(2)
    for number, node in enumerate(nodes):
        body = reply_to(node, exchange_packet(node, nearby(node, seed=number), 77, sign=True))
        assert isinstance(body, Flow | Busy)
    await asyncio.sleep(5)
    assert len(swarm.evidence) >= 1
    proof = swarm.evidence[0]
    assert proof.first.node == proof.second.node == ATTACKER
    assert proof.first.seq == proof.second.seq == 77
    assert proof.first.digest != proof.second.digest
    banning = [n for n in nodes if n.trust.reputation.is_suspended(ATTACKER, 1e9)]
    assert banning


def two_digests(signer: str, seq: int) -> tuple[SignedDigest, ...]:
    unsigned = [SignedDigest(signer, 0, seq, 5, bytes([n]) * 32, b"") for n in (1, 2)]
    sign = SimSigner(signer, SECRET).sign
    return tuple(replace(one, proof=sign(statement_bytes("default", one))) for one in unsigned)


@pytest.mark.slow
@pytest.mark.parametrize("is_forged", [False, True])
@virtual
async def test_an_old_proof_spreads_to_all_unless_it_is_forged(swarm: Swarm, is_forged) -> None:
    offender, *others = swarm.start_all(4, LEARNER, signer=True)
    await asyncio.sleep(2)
    for node in others:
        for seq in range(1, 34):
            assert node.trust.check(two_digests(offender.id, seq)[0])
        assert node.trust.equivocations.has_forgotten(offender.id, 0, 0)
    first, second = two_digests(offender.id, 0)
    if is_forged:
        second = replace(second, proof=first.proof)
    packet = exchange_packet(others[0], nearby(others[0]), 0, sign=True)
    reply_to(others[0], replace(packet, digests=(first, second)))
    await asyncio.sleep(2)
    assert [node.trust.is_banned(offender.id) for node in others] == [not is_forged] * 3


@pytest.mark.extended
@virtual(loss_probability=0.2, duplicate_probability=0.2)
async def test_honest_members_that_sign_are_never_banned(swarm: Swarm) -> None:
    swarm.start_all(4, LEARNER, signer=True)
    await asyncio.sleep(30)
    assert swarm.evidence == []
    for node in swarm.nodes.values():
        assert node.responder.status()["suspended"] == {}
        assert len(node.trust.equivocations) > 20


@virtual
async def test_a_signed_revocation_spreads_and_excludes_the_member(swarm: Swarm) -> None:
    lists = MemoryRevocations()
    swarm.start("a1", LEARNER, signer=True, revocations=lists)
    for name in ("b2", "c3", "d4"):
        swarm.start(name, LEARNER, signer=True)
    await asyncio.sleep(5)
    bad = swarm.nodes["d4"].id
    lists.new.append(revoke(bad))
    await asyncio.sleep(3)
    honest = [swarm.nodes[name] for name in ("a1", "b2", "c3")]
    for node in honest:
        assert bad not in node.members.live()
        assert node.responder.status()["denied"] == [bad]
        body = reply_to(node, exchange_packet(node, GOAL, 9, sender=bad))
        assert isinstance(body, Refused)
        assert body.reason is Reason.DENIED
    await asyncio.sleep(5)
    mixed = [
        event
        for name in ("a1", "b2", "c3")
        for event in swarm.memories[name].of(Exchanged)
        if event.peer == bad and event.outcome == "flow"
    ]
    assert max(event.at for event in mixed) < 7


@pytest.mark.parametrize("was_deceived", [False, True])
@virtual
async def test_a_revoked_members_model_does_not_spread_through_a_newcomer(
    swarm: Swarm, *, was_deceived: bool
) -> None:
    discovery = ManualDiscovery()
    bad = "d4".rjust(8, "0")
    signed = [revoke(f"{number:08x}") for number in range(9)] + [revoke(bad)]
    nobody, ancient = StaticPeers([]), Checkpoint(GOAL * 0, None, None, 2**52, 1, 1)
    a1 = swarm.start(
        "a1", LEARNER, signer=True, revocations=MemoryRevocations(signed), discovery=discovery
    )
    d4 = swarm.start("d4", Quadratic(GOAL * 0, 0.0), saved=ancient, discovery=nobody)
    first = StaticPeers([d4.transport.address])
    c3 = swarm.start(
        "c3",
        LEARNER,
        signer=True,
        discovery=first,
        saved=replace(ancient, own_steps=50) if was_deceived else None,
    )
    for node in (a1, c3):
        node.trust.signer.is_strict = True  # type: ignore[union-attr, misc]
    await asyncio.sleep(1)
    assert bad in c3.members.verified()
    discovery.announce(PeerAnnouncement((c3.transport.address,), c3.id))
    await asyncio.sleep(5)
    assert c3.recorder.counters.initiator["flow"] > 0
    assert max(node.state.age for node in (a1, c3)) < 10**6


@virtual
async def test_an_unsigned_revocation_applies_only_locally(swarm: Swarm) -> None:
    lists = MemoryRevocations()
    swarm.start("a1", LEARNER, signer=True, revocations=lists)
    for name in ("b2", "c3"):
        swarm.start(name, LEARNER, signer=True)
    await asyncio.sleep(3)
    denied = swarm.nodes["c3"].id
    lists.new.append(Revocation(denied, 0, b""))
    await asyncio.sleep(5)
    assert denied not in swarm.nodes["a1"].members.live()
    b2 = swarm.nodes["b2"]
    assert denied in b2.members.live()
    forged = replace(
        exchange_packet(b2, nearby(b2), 1, sign=True),
        revocations=(Revocation("ab" * 4, 0, b"z" * 64),),
    )
    reply_to(b2, forged)
    assert b2.responder.status()["denied"] == []


@pytest.mark.slow
@pytest.mark.parametrize("fault_model", ["crash", "byzantine"])
@pytest.mark.parametrize("is_denied", [True, False], ids=["denied", "banned"])
@virtual
async def test_a_banned_peer_gets_no_requests_and_its_own_are_refused(
    swarm: Swarm, is_denied: bool, fault_model: str
) -> None:
    honest = swarm.start_all(2, LEARNER, fault_model=fault_model)
    bad = "d4".rjust(8, "0")
    for node in honest:
        if is_denied:
            node.trust.deny(Revocation(bad, 0, b""))
        else:
            node.trust.ban(bad)
    await asyncio.sleep(2)
    saved = Checkpoint(np.full(SIZE, 99, np.float32), None, None, 2**52, 1, 1)
    ancient = swarm.start("d4", Quadratic(GOAL * 0, 0.0), saved=saved, fault_model=fault_model)
    heard: list[Packet] = []
    ancient.responder.admit = heard.append  # type: ignore[method-assign]
    await asyncio.sleep(10)
    assert heard == []
    assert ancient.status is not None
    assert ancient.status.gossip.others() == ()
    for node in honest:
        assert node.state.age < 10**6
        assert bad not in node.members.live()
        for body in (Probe(), Probe(honest[0].id), Pull(), QueryOutcome(1)):
            assert isinstance(
                reply_to(node, replace(exchange_packet(node, GOAL, 1, sender=bad), body=body)),
                Refused,
            )


@virtual
async def test_a_model_is_dropped_if_its_sender_is_revoked_while_it_arrives(swarm: Swarm) -> None:
    node = swarm.start("a1", Quadratic(GOAL, 0.0))
    await asyncio.sleep(1)
    for number, is_handled in enumerate((False, True)):
        attacker = f"{number}" * 8
        ancient = exchange_packet(node, GOAL * 9, 1, sender=attacker, age=2**52)
        assert node.responder.admit(ancient) is None
        if is_handled:
            reply = node.responder.handle(ancient)
            assert isinstance(reply, Response)
            assert isinstance(reply.packet.body, CaughtUp)
            node.trust.deny(Revocation(attacker, 0, b""))
            finish(reply.mixing)
        else:
            node.trust.deny(Revocation(attacker, 0, b""))
            refused = node.responder.handle(ancient)
            assert isinstance(refused, Response)
            assert isinstance(refused.packet.body, Refused)
        assert node.state.age < 10**6


@virtual
async def test_one_peer_cannot_fill_the_room_for_arriving_models(swarm: Swarm) -> None:
    node = swarm.start("a1", LEARNER)
    await asyncio.sleep(1)
    service, cache = node.responder, node.state.reply_cache
    half = cache.limit // 2
    with service.room(half, ATTACKER):
        refused = reply_to(node, exchange_packet(node, nearby(node), 0))
        assert isinstance(refused, Busy)
        body = reply_to(node, exchange_packet(node, nearby(node), 0, sender="e" * 8))
        assert isinstance(body, Flow)
    assert isinstance(reply_to(node, exchange_packet(node, nearby(node), 1)), Flow)
    assert not service._arriving


@virtual
async def test_a_rule_with_too_few_models_is_refused_before_anything_runs(swarm: Swarm) -> None:
    with pytest.raises(ConfigError, match="krum with 1 of 3 others Byzantine needs at least 5"):
        swarm.start("a1", Quadratic(GOAL), **ROBUST, robust={"rule": "krum", "window": 4})


# --- attribution of faults -----------------------------------------------------------------------


def fault_count(node: Node, peer: str, reason: str) -> int:
    """How often a fault was counted against a peer."""
    return node.recorder.counters.by_peer.get(peer, {}).get(reason, 0)


def payload(value: float = 1.0) -> Any:
    return encode("float32", np.full(SIZE, value, np.float32), np.random.default_rng(0))


@pytest.mark.ci_cases("Model1-crash", "Probe-crash", "Pull-crash", "QueryOutcome-crash")
@pytest.mark.slow
@pytest.mark.parametrize("fault_model", ["crash", "byzantine"])
@pytest.mark.parametrize(
    "reply",
    [Ack(1, 1), Model(1, None), Model(1, payload()), Probe(), Pull(), QueryOutcome(1)],
    ids=lambda body: type(body).__name__,
)
@virtual
async def test_an_invalid_reply_is_a_fault_and_the_exchange_is_resolved_later(
    swarm: Swarm, fault_model: str, reply: Body
) -> None:
    models = [GOAL, GOAL + np.float32(0.01)]
    initiator, attacker = swarm.start_all_averaging(models, fault_model=fault_model)
    honest_handle = attacker.responder.handle
    override_reply(attacker, Exchange, reply)
    await asyncio.sleep(1.5)
    assert fault_count(initiator, attacker.id, Reason.MALFORMED) > 0
    assert initiator.recorder.counters.initiator["malformed"] > 0
    assert not initiator.state.open_exchanges.in_flight
    attacker.responder.handle = honest_handle  # type: ignore[method-assign]
    await asyncio.sleep(15)
    # it had mixed all the same; QueryOutcome brings the other half
    assert initiator.recorder.counters.initiator["flow"] > 0
    await swarm.stop_all()
    assert len(initiator.state.open_exchanges) == 0
    mean = np.mean(models, axis=0)
    assert np.allclose(swarm.vectors().mean(axis=0), mean, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("fault_model", ["crash", "byzantine"])
@pytest.mark.parametrize(
    ("kind", "reply"),
    [
        (QueryOutcome, Model(1, payload())),
        (QueryOutcome, ModelReply(0, 1000, 5, payload())),
        (QueryOutcome, CatchUp(0, 1000, payload())),
        (QueryOutcome, Ack(1, 1)),
        (Pull, Flow(0, 1000, 0.5, 0.0, payload())),
        (Pull, CatchUp(0, 1000, payload())),
        (Pull, Busy(0.1)),
        (Probe, Model(1, payload())),
        (Probe, Cancelled(0)),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else type(value).__name__,
)
@virtual
async def test_a_reply_of_the_wrong_type_counts_against_the_responder(
    swarm: Swarm, kind: type[Body], reply: Body, fault_model: str
) -> None:
    initiator, attacker = swarm.start_all(2, Quadratic(GOAL, 0.0), fault_model=fault_model)
    await asyncio.sleep(2)
    before, bad, address = initiator.state.x.copy(), attacker.id, "10.0.0.2:1"
    override_reply(attacker, kind, reply)
    request = kind() if kind is not QueryOutcome else QueryOutcome(0)
    packet = initiator.rpc.packet(request, to=bad)
    result = await initiator.rpc.send(address, packet, 1.0, expected=bad)
    assert result.packet is None
    assert result.failure == "malformed"
    assert result.detail == f"{kind.__name__} is answered with {type(reply).__name__}"
    assert fault_count(initiator, bad, Reason.MALFORMED) == 1
    assert initiator.trust.reputation.points(bad, initiator.clock()) > 0
    assert np.array_equal(initiator.state.x, before)


@virtual
async def test_an_invalid_relayed_reply_counts_against_neither_relay_nor_target(
    swarm: Swarm,
) -> None:
    initiator, relay, target = swarm.start_all(3, Quadratic(GOAL, 0.0), signer=True)
    await asyncio.sleep(2)
    false = SignedDigest(relay.id, 1, 10**6, 1, b"d" * 32, b"p" * 96)
    override_reply(target, Probe, Cancelled(0), digests=(false, false))
    way = ProbeRequest(target.id, ("10.0.0.3:1",), 1.0)
    before = dict(initiator.recorder.counters.by_peer)
    await initiator.peering._probe_through(relay.id, "10.0.0.2:1", way)
    assert initiator.recorder.counters.by_peer == before
    assert not initiator.trust.reputation.has_faults


@pytest.mark.parametrize("is_honest", [False, True], ids=["lie", "truth"])
@pytest.mark.parametrize(
    ("fault_model", "age", "far", "kind"),
    [
        ("crash", 1, False, CatchUp),
        ("crash", 10**6, False, CaughtUp),
        ("byzantine", None, True, Refused),
        ("byzantine", 0, False, Busy),
        ("byzantine", None, False, Flow),
        ("crash", None, False, Flow),
    ],
)
@virtual
async def test_a_false_digest_is_charged_whatever_the_reply_is(
    swarm: Swarm, fault_model: str, age: int | None, far: bool, kind: type[Body], is_honest: bool
) -> None:
    node = swarm.start("a1", LEARNER, signer=True, fault_model=fault_model)
    await asyncio.sleep(2)
    model = nearby(node) if not far else 50 * GOAL
    signed_model = model if is_honest else np.ones(SIZE)
    packet = exchange_packet(node, model, 4, sign=True, signed_model=signed_model, age=age)
    assert isinstance(reply_to(node, packet), kind)
    assert fault_count(node, ATTACKER, Reason.PROOF) == (not is_honest)
    if kind in (CatchUp, Busy):
        again = exchange_packet(node, model, 4, sign=True, signed_model=signed_model, age=age)
        assert isinstance(reply_to(node, again), Cancelled)
        assert fault_count(node, ATTACKER, Reason.PROOF) == 2 * (not is_honest)


@virtual
async def test_a_badly_signed_digest_counts_against_the_forwarder(swarm: Swarm) -> None:
    swarm.start_all(2, Quadratic(GOAL, 0.0), signer=True)
    await asyncio.sleep(2)
    node, friend = swarm.nodes["a1"], swarm.nodes["b2"].id
    heard = next(iter(node.trust.equivocations._seen[friend].values()))
    unmet = replace(heard, node="c" * 8)
    for number, (statement, faults) in enumerate(
        [(heard, 0), (unmet, 0), (replace(heard, proof=b"x" * 96), 1)]
    ):
        packet = exchange_packet(node, nearby(node), number, sign=True)
        reply_to(node, replace(packet, digests=(statement,)))
        assert fault_count(node, ATTACKER, Reason.PROOF) == faults
        assert fault_count(node, friend, Reason.PROOF) == 0
    reputation, now = node.trust.reputation, node.clock()
    assert reputation.points(ATTACKER, now) > 0
    assert reputation.points(friend, now) == 0


@virtual
async def test_a_badly_signed_revocation_counts_against_the_forwarder(swarm: Swarm) -> None:
    node = swarm.start("a1", Quadratic(GOAL, 0.0), signer=True)
    await asyncio.sleep(1)
    revocation = Revocation("ab" * 4, 0, b"")
    signature = revoke(revocation.node).proof
    for number, (proof, faults) in enumerate([(b"z" * 64, 1), (signature, 1), (b"z" * 64, 1)]):
        packet = exchange_packet(node, nearby(node), number, sign=True)
        reply_to(node, replace(packet, revocations=(replace(revocation, proof=proof),)))
        assert fault_count(node, ATTACKER, Reason.PROOF) == faults
    assert node.responder.status()["denied"] == ["ab" * 4]


@virtual
async def test_a_seq_evicted_from_the_detector_is_refused_without_a_fault(swarm: Swarm) -> None:
    node = swarm.start("a1", LEARNER, signer=True)
    await asyncio.sleep(2)
    for seq in range(7, 50):
        reply_to(node, exchange_packet(node, nearby(node), seq, sign=True))
    refused = reply_to(node, exchange_packet(node, nearby(node, seed=9), 7, sign=True))
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.STALE_SEQ
    assert reply_to(
        node, replace(exchange_packet(node, GOAL, 3), body=QueryOutcome(3))
    ) == Cancelled(3)
    assert not node.trust.reputation.has_faults
    assert not swarm.evidence
    assert reply_to(node, exchange_packet(node, nearby(node, seed=9), 49, sign=True)) is not None
    await asyncio.sleep(1)
    assert [proof.first.seq for proof in swarm.evidence] == [49]


@virtual
async def test_equivocation_in_headers_alone_is_banned_without_storing_evidence(
    swarm: Swarm,
) -> None:
    node = swarm.start("a1", LEARNER, signer=True)
    await asyncio.sleep(2)
    for seed in range(2):
        # the connection breaks off before the payload is there
        node.responder.admit(exchange_packet(node, nearby(node, seed=seed), 7, sign=True))
    await asyncio.sleep(1)
    assert node.trust.reputation.is_suspended(ATTACKER, 1e9)
    assert not swarm.evidence


@virtual
async def test_a_long_deny_list_gets_one_warning(swarm: Swarm, caplog) -> None:
    listed = [Revocation(f"{number:08}", 0, b"") for number in range(100)]
    node = swarm.start("a1", LEARNER, revocations=MemoryRevocations(listed))
    await asyncio.sleep(1)
    (line,) = (text for text in caplog.messages if "denied" in text)
    assert line.endswith("00000004 and 95 more are denied: denied here")
    assert len(node.trust.denied) == len(swarm.details("a1", "denied")) == 100
