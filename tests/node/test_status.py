"""What a node says of those it knows: in virtual time."""

from __future__ import annotations

import asyncio

import numpy as np

from p2pfl.core.messages import Rumour, Status
from p2pfl.sim.network import MemoryTransport
from tests.node.swarm import Quadratic, Swarm, virtual

INVENTED = "f" * 8


@virtual
async def test_a_member_that_never_spoke_is_told_from_one_that_did(swarm: Swarm) -> None:
    target = np.ones(4, np.float32)
    node = swarm.start("1", Quadratic(target))
    other = swarm.start("2", Quadratic(target))
    await asyncio.sleep(5)
    rumour = Rumour(INVENTED, ("10.9.9.9:1",), Status.ALIVE, 1)
    node.recorder.members(node.members.on_rumours((rumour,), other.id, node.clock()))
    await asyncio.sleep(1)
    members = {one["node"]: one for one in node.responder.status()["members"]}
    assert set(members) == {other.id, INVENTED}
    assert members[other.id]["is_met"]
    assert not members[INVENTED]["is_met"]
    # nor does it speak by falling silent
    await asyncio.sleep(60)
    members = {one["node"]: one for one in node.responder.status()["members"]}
    assert members[INVENTED]["status"] == "dead"
    assert not members[INVENTED]["is_met"]


@virtual
async def test_a_member_that_said_goodbye_is_told_from_one_that_fell_silent(swarm: Swarm) -> None:
    target = np.ones(4, np.float32)
    node = swarm.start("1", Quadratic(target))
    stopped, killed = (swarm.start(name, Quadratic(target)) for name in "23")
    await asyncio.sleep(5)
    members = {one["node"]: one for one in node.responder.status()["members"]}
    assert not any(one["left"] for one in members.values())
    await swarm.stop("2")
    # what this one says in the end, nobody hears
    assert isinstance(killed.transport, MemoryTransport)
    killed.transport.is_unplugged = True
    await swarm.stop("3")
    await asyncio.sleep(60)
    members = {one["node"]: one for one in node.responder.status()["members"]}
    assert {one["status"] for one in members.values()} == {"dead"}
    assert members[stopped.id]["left"]
    assert not members[killed.id]["left"]
