"""The responder relays indirect probes, to verified members only."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from p2pfl.core.events import MemberChanged
from p2pfl.core.messages import Packet, Probe, Reason, Refused, Rumour, Status
from p2pfl.node import Node
from p2pfl.ports import HandlerResult, Relay, Response
from tests.node.swarm import Quadratic, Swarm, virtual

IDLE = Quadratic(np.zeros(4, np.float32))
LIAR, GHOST = "f" * 8, "9" * 8
PRINTER = "192.168.7.7:22"
"""An address that is none of ours, and that somebody would like to know more about."""


def asked(node: Node, target: str, *rumours: Rumour) -> HandlerResult:
    """What becomes of a stranger's question whether `target` is there."""
    layout = node.layout.digest
    packet = Packet("default", layout, LIAR, "10.9.9.9:1", 1, Probe(target), rumours=rumours)
    assert node.responder.admit(packet) is None
    return node.responder.handle(packet)


def refusal(reply: HandlerResult) -> Refused:
    assert isinstance(reply, Response)
    assert isinstance(reply.packet.body, Refused)
    return reply.packet.body


@virtual
async def test_a_probe_is_passed_on_to_members_that_were_met_and_to_nobody_else(
    swarm: Swarm,
) -> None:
    a1, b2 = swarm.start_all(2, IDLE)
    await asyncio.sleep(2)
    reply = asked(a1, b2.id)
    assert isinstance(reply, Relay)
    assert (reply.address, reply.packet.recipient) == ("10.0.0.2:1", b2.id)
    assert reply.packet.body == Probe()

    ghost = Rumour(GHOST, (PRINTER,), Status.ALIVE, 1)
    said = refusal(asked(a1, GHOST, ghost))
    assert said == Refused(Reason.UNREACHABLE, "the target is not a verified member")
    assert a1.members.addresses(GHOST) == (PRINTER,), "it was heard of all the same"
    assert refusal(asked(a1, "8" * 8)) == said, "nobody learns who was heard of"
    assert refusal(asked(a1, a1.id)) == said


@pytest.mark.parametrize("probes", [3, 0])
@virtual
async def test_a_member_that_only_others_reach_is_suspected_only_if_nobody_asks_them(
    swarm: Swarm, probes: int
) -> None:
    """What passing on is for: SWIM, section 3.1 (Das, Gupta & Motivala, DSN 2002)."""
    nodes = swarm.start_all(4, IDLE, membership={"indirect_probes": probes})
    await asyncio.sleep(5)
    first, last = (node.transport.address for node in (nodes[0], nodes[-1]))
    swarm.network.links.partition([first], [last])
    await asyncio.sleep(60)
    changes = [e for memory in swarm.memories.values() for e in memory.of(MemberChanged)]
    assert any(change.status == "suspect" for change in changes) == (probes == 0)
