"""Neither a slow link nor fake members take the pace from the others, in virtual time."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.wire.messages import Packet, Probe, Rumour, Status
from tests.node.swarm import FAST, Quadratic, virtual

pytestmark = pytest.mark.slow


async def per_second(count, seconds):
    before = count()
    await asyncio.sleep(seconds)
    return (count() - before) / seconds


@pytest.mark.extended
@virtual(latency_s=0.002)
async def test_a_node_on_a_slow_link_slows_nobody_else(swarm):
    """A model of 60 kB takes half a second on 1 Mbit/s, longer than two training cycles."""
    learner = Quadratic(np.ones(15_000, np.float32))
    *fast, slow = swarm.start_all(3, learner, train={"cycle_min_s": 0.2, "steps_max": 2})

    def cycles():
        return sum(node.progress.cycles for node in fast)

    await asyncio.sleep(2)
    without = await per_second(cycles, 4)
    slow.transport.up_bytes_per_s = slow.transport.down_bytes_per_s = 125e3
    mixes = slow.state.mixes
    assert await per_second(cycles, 8) >= 0.9 * without > 0
    assert slow.state.mixes > mixes


def with_rumours(probe, number):
    ids = (f"{number:04x}{at:04x}".rjust(32, "f") for at in range(63))
    rumours = (Rumour(one, (f"10.8.0.1:{at + 1}",), Status.ALIVE, 1) for at, one in enumerate(ids))
    return probe("e" * 32, tuple(rumours))


def from_a_new_id(probe, number):
    return probe(f"{number:x}".rjust(32, "e"), ())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("forge", "count", "victims"), [(with_rumours, 160, 1), (from_a_new_id, 1500, 2)]
)
@virtual
async def test_fake_members_leave_a_fifth_of_the_exchanges(swarm, forge, count, victims):
    nodes = swarm.start_all(2, Quadratic(np.ones(4, np.float32)), train=FAST)
    stranger = swarm.network.attach("10.8.0.1:1")
    digest = nodes[0].layout.digest

    def probe(sender, rumours):
        swarm_name = nodes[0].config.swarm
        return Packet(swarm_name, digest, sender, stranger.address, 1, Probe(), rumours=rumours)

    def mixes():
        return nodes[1].state.mixes

    await asyncio.sleep(1)
    quiet = await per_second(mixes, 2)
    for number in range(count):
        for victim in nodes[:victims]:
            await stranger.request(victim.transport.address, forge(probe, number))
    assert len(nodes[0].members.live()) > 60
    assert await per_second(mixes, 5) > quiet / 5 > 0
