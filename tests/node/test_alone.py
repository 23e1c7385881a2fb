"""The node stands without what is built on it."""

import subprocess
import sys
from pathlib import Path

import pytest

GOSSIP = """
import asyncio, sys

for hidden in ("results.seals", "products"):
    sys.modules[f"p2pfl.{hidden}"] = None  # importing it now fails

from tests.node.sites import start_host
from tests.node.swarm import Swarm, targets

async def average():
    swarm.start_all_averaging(targets(4))
    await asyncio.sleep(30)
    start_host(swarm, like=targets(1)[0])  # a member without data
    await asyncio.sleep(5)

swarm = Swarm()
swarm.play(average)
print(abs(swarm.vectors() - targets(4).mean(axis=0)).max())
"""


@pytest.mark.extended
def test_nodes_gossip_with_seals_and_sums_hidden():
    root = Path(__file__).parents[2]
    distance = subprocess.check_output([sys.executable, "-c", GOSSIP], cwd=root, text=True)
    assert float(distance) < 1e-3
