"""A node that is new or back takes a peer's estimate of the mean."""

import asyncio
import math

import numpy as np
import pytest

from p2pfl.core.exchange.swarm_mean import SwarmMean, pack_seen, unpack_seen
from p2pfl.core.wire.capabilities import Capability
from p2pfl.core.wire.messages import Pull
from p2pfl.node.exchange.download import FIRST_VALUES
from tests.node.swarm import override_reply, virtual

MARK = 7.0
"""In the peer's estimate alone; all models are near 0."""


async def pair(swarm, size=10):
    """A node with a settled estimate of 0, and a peer with one of `MARK`; neither calls."""
    quiet = {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}}
    node = swarm.start_averaging("a1", np.zeros(size, np.float32), **quiet)
    peer = swarm.start_averaging("b2", np.zeros(size, np.float32), **quiet)
    await asyncio.sleep(2)
    for one, value in ((node, 0), (peer, MARK)):
        one.state.mean = SwarmMean(np.full(size, value, np.float32), one.state.age, 100)
    return node, peer


async def meet(node, peer):
    assert await node.initiator.exchange(peer.id)
    await asyncio.sleep(1)


@pytest.mark.parametrize("size", [10, 3 * FIRST_VALUES + 5])
@virtual(latency_s=0.002)
async def test_a_node_that_missed_training_takes_the_estimate_once(swarm, size, monkeypatch):
    monkeypatch.setattr("p2pfl.node.exchange.initiator.PART_VALUES", 2 * FIRST_VALUES)
    node, peer = await pair(swarm, size)
    peer.state.age = peer.state.mean.age = 1500
    await meet(node, peer)
    await meet(node, peer)
    assert node.state.swarm_model().min() > 0.7 * MARK
    assert not node.state.x.any()
    peer.state.mean.weights[:] = -MARK
    await meet(node, peer)
    assert node.state.swarm_model().min() > 0


@virtual(latency_s=0.002)
async def test_a_newcomers_next_flow_does_not_overwrite_what_it_took(swarm):
    node, peer = await pair(swarm)
    node.state.mean = SwarmMean(None, node.state.age)  # as from a checkpoint without one
    await meet(node, peer)
    await meet(node, peer)
    assert node.state.swarm_model().min() > 0.7 * MARK


@virtual(latency_s=0.002)
async def test_a_node_that_missed_nothing_keeps_its_own(swarm):
    node, peer = await pair(swarm)
    await meet(node, peer)
    assert not node.state.swarm_model().any()


@virtual(latency_s=0.002)
async def test_a_peer_that_was_apart_too_gives_none(swarm):
    node, peer = await pair(swarm)
    peer.state.age = 1500
    await meet(node, peer)
    assert not node.state.swarm_model().any()
    asked = await node.rpc.call(peer.id, Pull(), extensions=pack_seen(1))
    assert asked.body.payload is None


@virtual(latency_s=0.002)
async def test_a_model_that_is_not_said_to_be_the_estimate_is_not_taken(swarm):
    node, peer = await pair(swarm)
    model = (await node.rpc.call(peer.id, Pull(), extensions=pack_seen(1))).body
    override_reply(peer, Pull, model, extensions={})
    node.state.mean = SwarmMean()
    await meet(node, peer)
    assert not node.state.swarm_model().any()


@virtual(latency_s=0.002)
async def test_an_enormous_estimate_is_refused(swarm):
    node, peer = await pair(swarm)
    peer.state.mean.weights[:] = 1e30
    node.state.mean = SwarmMean()
    await meet(node, peer)
    assert not node.state.swarm_model().any()
    assert node.trust.reputation.points(peer.id, node.clock()) > 0


@virtual(latency_s=0.002)
async def test_a_robust_peers_average_of_its_own_models_is_not_taken(swarm):
    node, peer = await pair(swarm)
    peer.rpc.announced |= Capability.ROBUST.value
    node.state.mean = SwarmMean()
    await meet(node, peer)
    assert not node.state.swarm_model().any()


@pytest.mark.parametrize(("claim", "counted"), [(math.nan, 0), (-1, 0), (2, 2), (math.inf, 150)])
def test_a_claim_counts_only_as_far_as_it_is_plausible(claim, counted):
    assert unpack_seen(pack_seen(claim)) == counted
