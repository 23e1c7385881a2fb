"""The outcomes of probes, and the headers of packets, reach a node's membership."""

import asyncio

from p2pfl.core.events import MemberChanged
from p2pfl.core.wire.messages import Probe, Rumour, Status
from tests.node.quiet import cut, quiet_nodes
from tests.node.swarm import virtual


def reasons(swarm, name):
    """Why a node has changed its mind about members that it had met."""
    changes = swarm.memories[name].of(MemberChanged)
    return [one.reason for one in changes if one.reason not in ("met", "rumour")]


@virtual
async def test_a_suspicion_travels_to_its_member_and_the_refutation_back(swarm):
    a1, b2 = await quiet_nodes(swarm)
    a1.members.on_rumours([Rumour(b2.id, (), Status.SUSPECT, 1)], "c3", a1.clock())
    await a1.rpc.call(b2.id, Probe())
    assert a1.members.member(b2.id).version == (1, 1)
    assert (reasons(swarm, "a1"), b2.members._detector.health) == (["heard"], 1)
    b2.members.on_failure(a1.id, b2.clock())
    await asyncio.sleep(1)
    assert b2.members._detector.health == 0, "its probe was answered"


@virtual
async def test_a_relay_that_reaches_a_member_saves_it_from_suspicion(swarm):
    a1, b2, _ = await quiet_nodes(swarm, 3)
    cut(swarm, a1, b2)
    await asyncio.sleep(8)
    assert (reasons(swarm, "a1"), a1.members._detector.health) == ([], 0)


@virtual
async def test_the_journal_tells_of_a_silent_member_and_of_its_return(swarm):
    a1, b2 = await quiet_nodes(swarm)
    links = cut(swarm, a1, b2), cut(swarm, b2, a1)
    await asyncio.sleep(10)
    assert reasons(swarm, "a1") == ["no answer", "suspicion confirmed"]
    assert not a1.peers.has_left(b2.id)
    swarm.network.links.repair(*links)
    await asyncio.sleep(15)
    assert reasons(swarm, "a1")[2:] == ["heard"]


@virtual
async def test_a_member_that_stops_says_so_and_is_no_trainer_any_more(swarm):
    a1, b2 = await quiet_nodes(swarm)
    assert list(a1.peers.trainers()) == [b2.id]
    await swarm.stop("b2")
    assert (reasons(swarm, "a1"), a1.peers.has_left(b2.id)) == (["left"], True)
    assert (a1.peers.trainers(), a1.peers.is_member(b2.id)) == ({}, False)
