"""Whole nodes: who is dragged back by a model that returns, and whose training is kept."""

import asyncio

import numpy as np
import pytest

from p2pfl.gossip.rules.exchange.catch_up import FIRST_VALUES
from p2pfl.ports import Update
from tests.node.swarm import NAMES, Quadratic, Swarm, virtual
from tests.sim import link_faults

pytestmark = pytest.mark.slow
PLAIN = {"momentum": 0.0, "cycle_min_s": 0.2, "weighting": "rows"}


class Walker(Quadratic):
    """Each step adds `target`, so the weights tell how much of whose training they hold."""

    def step(self, weights, steps, drift):
        return Update(steps * self.target, steps, 1.0, 0.1)


async def setback(swarm: Swarm, rows=(1, 1, 1, 1), size=8, **gossip) -> float:
    """Return the share of what the first node has missed that the swarm loses by its return."""
    step = np.full(size, 1e-3, np.float32)
    options = {"train": PLAIN, "gossip": gossip}
    learners = [Walker(step) for _ in rows]
    for name, learner, count in zip(NAMES, learners, rows, strict=False):
        learner.samples = count
        swarm.start(name, learner, **options)
    await asyncio.sleep(5)
    await swarm.stop("a1")
    await asyncio.sleep(7)
    step[:] = 0
    await asyncio.sleep(1)
    saved = swarm.memories["a1"].saved[-1]
    left, reached = saved.weights.mean(), swarm.nodes["b2"].state.x.mean()
    swarm.start("a1", learners[0], incarnation=2, saved=saved, **options)
    await asyncio.sleep(4)
    assert np.ptp(swarm.vectors().mean(axis=1)) < 0.01 * reached
    return (reached - swarm.vectors().mean()) / (reached - left)


@pytest.mark.extended
@pytest.mark.parametrize("sent", [{}, {"size": FIRST_VALUES + 999, "part": 0.5}])
@virtual
async def test_a_node_that_returns_late_counts_a_little(swarm: Swarm, sent) -> None:
    assert 0.001 < await setback(swarm, **sent) < 0.04


@pytest.mark.ci_cases("options1-0.25")
@pytest.mark.parametrize(
    ("options", "share"),
    [({"staleness_exponent": 0}, 1 / 4), ({"rows": (1, 3)}, 1 / 4), ({"rows": (4, 2, 2, 2)}, 0.4)],
)
@virtual
async def test_it_counts_in_full_by_its_key_in_a_pair_or_with_many_rows(swarm, options, share):
    assert await setback(swarm, **options) == pytest.approx(share, abs=0.08)


@pytest.mark.extended
@virtual
async def test_a_healed_split_keeps_what_a_five_times_slower_side_has_learnt(swarm: Swarm) -> None:
    steps = np.eye(4, dtype=np.float32) / 100
    nodes = [
        swarm.start(name, Walker(step), train=PLAIN | {"steps_max": most})
        for name, step, most in zip(NAMES, steps, (4, 4, 20, 20), strict=False)
    ]
    await asyncio.sleep(3)
    addresses = [node.transport.address for node in nodes]
    cut = link_faults.partition(swarm.network.links, addresses[:2], addresses[2:])
    await asyncio.sleep(10)
    steps[:] = 0
    await asyncio.sleep(1)
    learnt = swarm.vectors().mean(axis=0)
    assert nodes[0].state.age < nodes[3].state.age / 2
    swarm.network.links.repair(*cut)
    await asyncio.sleep(15)
    assert swarm.vectors() == pytest.approx(np.tile(learnt, (4, 1)), rel=0.02)
