"""Nodes that probe each other, but exchange only when a test tells them to."""

import asyncio

import numpy as np

from p2pfl.core.events import Exchanged
from tests.node.swarm import NAMES
from tests.sim import link_faults


async def quiet_nodes(swarm, count=2, size=4, **config):
    """Start nodes that have met; the first has the weights 0, the second 1, and so on."""
    nodes = []
    for value, name in enumerate(NAMES[:count]):
        weights = np.full(size, value, np.float32)
        node = swarm.start_averaging(name, weights, **config)
        node.mode.train = asyncio.Event().wait  # its learner hangs, so no cycle ends
        nodes.append(node)
    await asyncio.sleep(2)
    return nodes


def outcomes(swarm, name):
    """The role and outcome of each exchange in a node's journal."""
    return [(one.role, one.outcome) for one in swarm.memories[name].of(Exchanged)]


def cut(swarm, source, target):
    """Drop the messages in one direction; returns the link to repair."""
    return link_faults.cut(
        swarm.network.links, [source.transport.address], [target.transport.address]
    )
