"""What the responder admits and answers; it relays probes to verified members only."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.events import MemberChanged
from p2pfl.core.exchange.mixing import finish
from p2pfl.core.wire.messages import (
    Ack,
    Busy,
    Cancelled,
    Packet,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    Rumour,
    Status,
)
from p2pfl.node import Node
from p2pfl.ports import HandlerResult, Relay, Response
from tests.core.world import make_request
from tests.node.quiet import quiet_nodes
from tests.node.swarm import Quadratic, Swarm, virtual
from tests.sim import link_faults

IDLE = Quadratic(np.zeros(4, np.float32))
ATTACKER, UNVERIFIED = "f" * 8, "9" * 8
PRINTER = "192.168.7.7:22"
"""An address outside the swarm that an attacker wants to scan."""


def indirect_probe(node: Node, target: str, *rumours: Rumour) -> HandlerResult:
    """Handle an unknown peer's request to probe `target`."""
    layout = node.layout.digest
    packet = Packet("default", layout, ATTACKER, "10.9.9.9:1", 1, Probe(target), rumours=rumours)
    assert node.responder.admit(packet) is None
    return node.responder.handle(packet)


def refusal(reply: HandlerResult) -> Refused:
    assert isinstance(reply, Response)
    assert isinstance(reply.packet.body, Refused)
    return reply.packet.body


@virtual
async def test_a_probe_is_relayed_to_verified_members_only(swarm: Swarm) -> None:
    a1, b2 = swarm.start_all(2, IDLE)
    await asyncio.sleep(2)
    reply = indirect_probe(a1, b2.id)
    assert isinstance(reply, Relay)
    assert (reply.address, reply.packet.recipient) == ("10.0.0.2:1", b2.id)
    assert reply.packet.body == Probe()

    rumour = Rumour(UNVERIFIED, (PRINTER,), Status.ALIVE, 1)
    refused = refusal(indirect_probe(a1, UNVERIFIED, rumour))
    assert refused == Refused(Reason.UNREACHABLE, "the target is not a verified member")
    assert a1.members.addresses(UNVERIFIED) == (PRINTER,), "the rumour was accepted"
    assert refusal(indirect_probe(a1, "8" * 8)) == refused, (
        "the refusal does not reveal which ids are known"
    )
    assert refusal(indirect_probe(a1, a1.id)) == refused


@pytest.mark.extended
@pytest.mark.parametrize("probes", [3, 0])
@virtual
async def test_indirect_probes_prevent_suspicion_over_one_broken_link(
    swarm: Swarm, probes: int
) -> None:
    """SWIM, section 3.1 (Das, Gupta & Motivala, DSN 2002)."""
    nodes = swarm.start_all(4, IDLE, membership={"indirect_probes": probes})
    await asyncio.sleep(5)
    first, last = (node.transport.address for node in (nodes[0], nodes[-1]))
    link_faults.partition(swarm.network.links, [first], [last])
    await asyncio.sleep(60)
    changes = [e for memory in swarm.memories.values() for e in memory.of(MemberChanged)]
    assert any(change.status == "suspect" for change in changes) == (probes == 0)


def answer(node, caller, body, **header):
    """The body of a node's reply to a caller's packet, with these changes to its header."""
    packet = replace(caller.rpc.packet(body, node.id), **header)
    if (refused := node.responder.admit(packet)) is not None:
        return refused.body
    response = node.responder.handle(packet)
    finish(response.mixing)
    return response.packet.body


@pytest.mark.parametrize(
    ("size", "header", "reason"),
    [
        (4, {"recipient": UNVERIFIED}, Reason.RECIPIENT),
        (4, {"swarm": "another"}, Reason.SWARM),
        (4, {"layout": "0" * 16}, Reason.LAYOUT),
        (4, {"incarnation": 1}, Reason.INCARNATION),
        (5, {}, Reason.SHAPE),
    ],
)
@virtual
async def test_a_wrong_request_is_refused_before_its_payload_is_read(swarm, size, header, reason):
    a1, b2 = await quiet_nodes(swarm, incarnation=2)
    packet = replace(b2.rpc.packet(make_request(np.ones(size)), a1.id), **header)
    assert a1.responder.admit(packet).body.reason is reason


@virtual
async def test_a_node_that_leaves_repeats_its_flows_and_cancels_new_exchanges(swarm):
    a1, b2 = await quiet_nodes(swarm)
    flow = answer(a1, b2, make_request(np.ones(4)))
    await swarm.stop("a1")
    assert answer(a1, b2, make_request(np.ones(4))) is flow
    assert answer(a1, b2, QueryOutcome(0)) is flow
    assert isinstance(answer(a1, b2, make_request(np.ones(4), seq=1)), Busy)
    assert answer(a1, b2, make_request(np.ones(4), seq=1)) == Cancelled(1)


@pytest.mark.parametrize(("share", "is_its_own"), [(1.0, False), (0.5, True)])
@virtual
async def test_payloads_hold_room_while_they_arrive_and_one_peer_only_half(
    swarm, share, is_its_own
):
    a1, b2 = await quiet_nodes(swarm, limits={"reply_cache_bytes": 1 << 20})
    with a1.responder.room(int(share * (1 << 20)), b2.id if is_its_own else UNVERIFIED):
        assert isinstance(answer(a1, b2, make_request(np.ones(4))), Busy)
    assert answer(a1, b2, make_request(np.ones(4), seq=1)).weight > 0


@virtual
async def test_a_model_is_as_stale_as_its_sender_is_known_to_have_trained_on(swarm):
    a1, b2 = await quiet_nodes(swarm)
    request = replace(make_request(np.ones(4)), own_steps=1000, cycle_steps=10)
    b2.state.own_steps = 1030
    assert answer(a1, b2, request).staleness == 3


@virtual
async def test_a_probe_makes_its_sender_a_member_and_a_pull_does_not(swarm):
    a1, b2 = await quiet_nodes(swarm)
    a1.state.weights.age = 2000
    assert answer(a1, b2, Pull(), sender=UNVERIFIED).age == 2000
    assert UNVERIFIED not in a1.members.live()
    assert answer(a1, b2, Probe(), sender=UNVERIFIED) == Ack(2000, 1000)
    assert UNVERIFIED in a1.members.verified()
