"""Whole nodes with a large model do not send what the peer has already."""

import asyncio

import numpy as np

from p2pfl.core.parameters import LARGE_VALUES
from tests.core.world import normal
from tests.node.swarm import virtual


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
