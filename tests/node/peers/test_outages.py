"""A node that was cut off mixes again soon after its link returns."""

import asyncio

import pytest

from tests.node.quiet import cut
from tests.node.sites import GOAL, start_site
from tests.node.swarm import Quadratic, virtual

RARELY = {"cycle_min_s": 2.0}


@pytest.mark.ci_cases("dead-70")
@pytest.mark.slow
@pytest.mark.parametrize("outage_s", [70, 80, 90])
@pytest.mark.parametrize("forget_s", [3600.0, 5.0], ids=["dead", "forgotten"])
@virtual
async def test_a_node_that_is_alone_mixes_within_twenty_seconds_of_the_repair(
    swarm, forget_s, outage_s
):
    """It is behind a NAT, so only its own retries help."""
    options = {"train": RARELY, "membership": {"forget_dead_after_s": forget_s}}
    a1 = swarm.start("a1", Quadratic(GOAL), **options)
    b2 = start_site(swarm, "b2", **options)
    await asyncio.sleep(5)
    links = cut(swarm, a1, b2), cut(swarm, b2, a1)
    await asyncio.sleep(outage_s)
    mixes = b2.state.mixes
    swarm.network.links.repair(*links)
    await asyncio.sleep(20)
    assert b2.state.mixes > mixes > 0
