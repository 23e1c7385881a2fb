"""The responder relays indirect probes, to verified members only."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from p2pfl.core.events import MemberChanged
from p2pfl.core.wire.messages import Packet, Probe, Reason, Refused, Rumour, Status
from p2pfl.node import Node
from p2pfl.ports import HandlerResult, Relay, Response
from tests.node.swarm import Quadratic, Swarm, virtual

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


@pytest.mark.slow
@pytest.mark.parametrize("probes", [3, 0])
@virtual
async def test_indirect_probes_prevent_suspicion_over_one_broken_link(
    swarm: Swarm, probes: int
) -> None:
    """SWIM, section 3.1 (Das, Gupta & Motivala, DSN 2002)."""
    nodes = swarm.start_all(4, IDLE, membership={"indirect_probes": probes})
    await asyncio.sleep(5)
    first, last = (node.transport.address for node in (nodes[0], nodes[-1]))
    swarm.network.links.partition([first], [last])
    await asyncio.sleep(60)
    changes = [e for memory in swarm.memories.values() for e in memory.of(MemberChanged)]
    assert any(change.status == "suspect" for change in changes) == (probes == 0)
