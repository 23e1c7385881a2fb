"""Whole nodes with a large model do not send what the peer has already."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.parameters import LARGE_VALUES
from p2pfl.core.parameters.parts import PART_VALUES
from tests.core.world import normal
from tests.node.quiet import outcomes, quiet_nodes
from tests.node.swarm import virtual

FLOAT32 = {"codec": "float32"}


@virtual(latency_s=0.002)
async def test_an_equal_model_is_only_sampled_and_a_changed_one_is_mixed(swarm):
    options = {"train": {"cycle_min_s": 1000}, "gossip": FLOAT32}
    weights = [normal(LARGE_VALUES, seed) for seed in (0, 1)]
    node, peer = swarm.start_all_averaging(weights, **options)
    await asyncio.sleep(2)
    node.state.distances.update_norm = 1.0

    async def models_sent():
        before = node.transport.traffic.bytes_out
        assert await node.initiator.exchange(peer.id)
        assert np.allclose(node.state.x, peer.state.x, atol=1e-5)
        return (node.transport.traffic.bytes_out - before) / node.state.x.nbytes

    await models_sent()
    assert await models_sent() < 0.02
    peer.state.x[:] += 0.01
    assert await models_sent() > 1
    node.state.x[7] += 1  # a sample would hardly find it
    node.state.own_steps += 1
    assert await models_sent() > 1


async def sent_by_exchange(node, peer):
    """In models."""
    before = node.transport.traffic.bytes_out
    assert await node.initiator.exchange(peer.id)
    return (node.transport.traffic.bytes_out - before) / node.state.x.nbytes


@virtual(latency_s=0.002)
async def test_an_update_that_the_peers_exchange_has_carried_is_not_sent_again(swarm):
    node, peer, third = await quiet_nodes(swarm, 3, LARGE_VALUES, gossip=FLOAT32)

    async def sent_after_a_call(partner):
        node.state.x[:] += 1
        node.state.own_steps += 1
        assert await sent_by_exchange(peer, node) > 1
        return await sent_by_exchange(node, partner)

    assert await sent_after_a_call(peer) == 0
    assert np.array_equal(node.state.x, peer.state.x)
    peer.state.x[:] += 1
    assert await sent_by_exchange(node, peer) > 1, "the next exchange finds the peer's news"
    assert await sent_after_a_call(third) > 1
    peer.state.own_steps += 1
    assert await sent_by_exchange(peer, node) > 1
    node.state.own_steps += 1
    assert await sent_by_exchange(node, peer) > 1, "that call came before the update"


@virtual(latency_s=0.002)
async def test_a_call_that_leaves_a_distance_does_not_replace_an_exchange(swarm):
    gossip = FLOAT32 | {"mixing_weight": 0.25}
    node, peer = await quiet_nodes(swarm, 2, LARGE_VALUES, gossip=gossip)
    assert await sent_by_exchange(peer, node) > 1
    assert await sent_by_exchange(node, peer) > 1


@pytest.mark.slow
@pytest.mark.parametrize("first_is_own", [False, True])
@virtual(latency_s=0.002)
async def test_an_exchange_leaves_out_the_part_that_an_unfinished_one_has_mixed(
    swarm, first_is_own
):
    """A loop that closes begins an exchange although another waits to send its second part."""
    node, peer = await quiet_nodes(swarm, 2, PART_VALUES + 1024, gossip=FLOAT32)
    caller, called = (node, peer) if first_is_own else (peer, node)
    called.pace.busy_s = lambda now: 0.01 * called.state.mixes
    async with asyncio.TaskGroup() as group:
        first = group.create_task(caller.initiator.exchange(called.id))
        while ("initiator", "busy") not in outcomes(swarm, caller.config.name):  # noqa: ASYNC110
            await asyncio.sleep(0.0005)
        first.cancel()
    del called.pace.busy_s
    assert await sent_by_exchange(node, peer) < 0.01
    assert np.array_equal(node.state.x, peer.state.x)


@virtual(latency_s=0.002)
async def test_after_a_sample_only_the_part_follows_that_a_busy_peer_has_refused(swarm):
    node, peer = await quiet_nodes(swarm, 2, PART_VALUES + LARGE_VALUES, gossip=FLOAT32)
    peer.pace.busy_s = lambda now: 0.01 * peer.state.mixes
    await node.initiator.exchange(peer.id)
    del peer.pace.busy_s
    assert await sent_by_exchange(node, peer) < 0.25
    assert np.array_equal(node.state.x, peer.state.x)


@pytest.mark.extended
@virtual(latency_s=0.002)
async def test_a_sample_shows_in_which_part_of_a_mixed_model_the_peer_has_news(swarm):
    node, peer = await quiet_nodes(swarm, 2, PART_VALUES + LARGE_VALUES, gossip=FLOAT32)
    await node.initiator.exchange(peer.id)
    for news, share in ((slice(-LARGE_VALUES // 2, None), 0.2), (slice(PART_VALUES // 2), 0.8)):
        peer.state.x[news] += 1
        assert await sent_by_exchange(node, peer) == pytest.approx(share, abs=0.03)
        assert np.array_equal(node.state.x, peer.state.x)
