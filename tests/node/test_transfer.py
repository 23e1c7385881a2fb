"""Models move in parts between this release's nodes and those of the last one."""

import asyncio
from functools import partial

import numpy as np
import pytest

from p2pfl.gossip.rules.exchange.catch_up import FIRST_VALUES
from tests.core.world import normal
from tests.node.swarm import Quadratic, virtual
from tests.results.seals.runs import until_ended
from tests.results.seals.test_poor_links import Pair
from tests.sim import last_release
from tests.sim.last_release import LAST, TODAY
from tests.sim.sites import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize(("one", "other"), [(TODAY, LAST), (LAST, TODAY)]),
]


@pytest.fixture(autouse=True)
def _needs_the_last_release():
    if not last_release.is_available():
        pytest.skip(f"needs git, and the commit {last_release.COMMIT} in the history")


@virtual
async def test_a_newcomer_catches_up_from_the_other_release(swarm, monkeypatch, one, other):
    model = normal(5 * FIRST_VALUES)
    still = {"train": {"cycle_min_s": 1000}, "gossip": {"codec": "float32"}}
    monkeypatch.setattr("tests.node.swarm.Node", partial(last_release.node_of, one))
    swarm.start_averaging("a1", model, **still)
    await asyncio.sleep(1)
    monkeypatch.setattr("tests.node.swarm.Node", partial(last_release.node_of, other))
    new = swarm.start("b2", Quadratic(model, 0.0), **still)
    await asyncio.sleep(10)
    np.testing.assert_array_equal(new.state.x, model)


@pytest.mark.ci_cases("fetched-p2pfl_last-p2pfl")
@pytest.mark.parametrize("is_offered", [False, True], ids=["fetched", "offered"])
def test_both_releases_seal_one_model(monkeypatch, one, other, is_offered):
    """The lower id proposes the model, so each release does in one of the two orders."""
    pair, packages = Pair(), {"east": one, "west": other}

    def node(**arguments):
        return last_release.node_of(packages[arguments["config"].name], **arguments)

    monkeypatch.setattr("p2pfl.sim.world.Node", node)

    async def script():
        holder, taker = await pair.meet()
        if is_offered:
            holder.process.transport.site = "behind a NAT"
            await until(lambda: holder.node.id in taker.node.peers.reachability.cannot_be_called())
        await holder.node.sealer.finish()
        assert (await until_ended(holder, taker)).is_complete

    pair.world.play(script)
