"""Whole nodes with a large model do not send what the peer has already."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.parameters import LARGE_VALUES
from tests.core.world import normal
from tests.node.swarm import virtual


def updating(node):
    return node.state.apply(np.ones_like(node.state.x), 1, 0.1, node.state.lineage)


@virtual(latency_s=0.002)
async def test_an_equal_model_is_only_sampled_and_a_changed_one_is_mixed(swarm):
    options = {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}}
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
    peer.state.x += 0.01
    assert await models_sent() > 1
    node.state.x[7] += 1  # a sample would hardly find it
    node.state.own_steps += 1
    assert await models_sent() > 1


@virtual(latency_s=0.002)
async def test_an_update_that_the_peers_exchange_has_averaged_is_not_sent_again(swarm):
    options = {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}}
    weights = [normal(LARGE_VALUES, seed) for seed in (0, 1)]
    node, peer = swarm.start_all_averaging(weights, **options)
    await asyncio.sleep(2)

    def update(one):
        list(updating(one))

    for updates_again in (False, True):
        update(node)
        update(peer)
        assert await peer.initiator.exchange(node.id)
        if updates_again:
            update(node)
        before = node.transport.traffic.bytes_out
        assert await node.initiator.exchange(peer.id)
        assert (
            round((node.transport.traffic.bytes_out - before) / node.state.x.nbytes)
            == updates_again
        )
        assert np.allclose(node.state.x, peer.state.x, atol=1e-5)


@pytest.mark.parametrize(("reached", "models_sent"), [(0, 1), (-1, 0)])
@virtual(latency_s=0.002)
async def test_an_update_that_a_flow_interrupts_is_sent_only_if_the_flow_missed_some(
    swarm, reached, models_sent
):
    options = {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}}
    node, peer = swarm.start_all_averaging([normal(LARGE_VALUES, 0)] * 2, **options)
    await asyncio.sleep(2)
    list(updating(peer))
    update, old = updating(node), node.state.x[reached]
    while node.state.x[reached] == old:
        next(update)
    assert await peer.initiator.exchange(node.id)
    list(update)

    before = node.transport.traffic.bytes_out
    assert await node.initiator.exchange(peer.id)
    assert round((node.transport.traffic.bytes_out - before) / node.state.x.nbytes) == models_sent
    assert np.allclose(node.state.x, peer.state.x, atol=1e-5)


@pytest.mark.parametrize("mishap", ["breaks off", "runs on replaced weights"])
@virtual(latency_s=0.002)
async def test_an_update_is_sent_after_all_if_the_peers_flow_cannot_take_it(swarm, mishap):
    options = {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}}
    node, peer = swarm.start_all_averaging([normal(LARGE_VALUES, 0)] * 2, **options)
    await asyncio.sleep(2)
    now, state = node.clock(), node.state
    exchange, snapshot = peer.state.open(node.id, now), peer.state.snapshot("float32", now)
    list(snapshot.work)
    request = peer.state.build_request(exchange, snapshot, now)
    reply, _, flow = state.on_request(peer.id, 1, request, newest_steps=0, now=now)
    sparse = np.zeros_like(state.x)
    sparse[7] = 1  # a sample would hardly find it
    list(state.apply(sparse, 1, 0.1, state.lineage))
    if mishap == "breaks off":
        assert await node.initiator.exchange(peer.id)
        flow.abort()
    else:
        state.take_over(state.x + 5, state.age)
        list(flow)
    list(peer.state.settle(exchange, reply)[1])

    assert await node.initiator.exchange(peer.id)
    assert np.allclose(state.x, peer.state.x, atol=1e-5)
