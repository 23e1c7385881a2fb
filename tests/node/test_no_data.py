"""The member without data: it mixes and keeps the model, and is not in charge."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from p2pfl.node.status import describe
from p2pfl.ports import Checkpoint
from tests.node.sites import GOAL, HOST, SECOND_HOST, SITES, row, start_host, start_site
from tests.node.swarm import Quadratic, targets, virtual


class StartsAtOne(Quadratic):
    def initial(self):
        return np.ones_like(self.target)


@virtual
async def test_its_zeros_are_never_mixed_into_the_initial_weights(swarm):
    hosts = [start_host(swarm, name) for name in (HOST, SECOND_HOST)]
    anna = swarm.start("a1", StartsAtOne(GOAL, 0.0), step_s=5.0)
    for _ in range(8):
        await asyncio.sleep(0.5)
        await anna.initiator.after_cycle()
    assert [host.state.age for host in hosts] == [0, 0]
    await asyncio.sleep(20)
    assert np.array_equal(swarm.vectors(), np.ones((3, GOAL.size)))


@virtual
async def test_it_carries_the_model_between_laptops_and_across_its_restart(swarm):
    host = start_host(swarm)
    start_site(swarm, "a1")
    await asyncio.sleep(20)
    await swarm.stop_all()
    assert (host.state.own_steps, describe(host)["state"]) == (0, "leaving")
    start_host(swarm, incarnation=2, saved=swarm.memories[HOST].saved[-1])
    boris = start_site(swarm, "b2", Quadratic(0 * GOAL, 0.0))
    await asyncio.sleep(3)
    assert np.array_equal(boris.state.x, host.state.x)
    assert np.allclose(boris.state.x, GOAL, atol=0.05)


@virtual
async def test_a_laptop_that_trained_long_alone_is_not_taken_for_corrupt(swarm):
    host = start_host(swarm)
    start_site(swarm, "a1")
    await asyncio.sleep(30)
    await swarm.stop("a1")
    saved = swarm.memories["a1"].saved[-1]
    saved.weights[:] = -GOAL
    anna = start_site(swarm, "a1", Quadratic(GOAL, 0.0), incarnation=2, saved=saved)
    await asyncio.sleep(5)
    assert np.allclose(anna.state.x, host.state.x, atol=0.01)
    assert describe(host)["refusals"] == {}


@pytest.mark.extended
@virtual(latency_s=0.04)
async def test_either_of_two_may_die(swarm):
    hosts = [start_host(swarm, name, like=targets(1)[0]) for name in (HOST, SECOND_HOST)]
    sites = [
        start_site(swarm, name, Quadratic(goal, 0.0005), train={"momentum": 0.0, "steps_max": 5})
        for name, goal in zip(SITES, targets(3), strict=True)
    ]
    await asyncio.sleep(10)
    dying, other = sorted(hosts, key=lambda host: host.id != row(sites[0], sites[1])["via"])
    dying.transport.is_unplugged = dying.transport.is_asleep = True
    await asyncio.sleep(30)
    assert row(sites[0], sites[1])["via"] == other.id
    assert row(sites[0], dying)["status"] == "dead"
    models = np.stack([site.state.x for site in sites])
    assert np.ptp(models, axis=0).max() < 0.1


@virtual
async def test_it_names_the_option_that_robust_sites_need(swarm):
    host = start_host(swarm)
    start_site(swarm, "a1", fault_model="byzantine")
    await asyncio.sleep(1)
    (warning,) = describe(host)["warnings"]
    assert warning.startswith("'a1' runs with --fault-model byzantine")


@virtual
async def test_the_second_site_is_not_taken_for_corrupt_beside_a_first_that_hardly_moves(swarm):
    host = start_host(swarm)
    await asyncio.sleep(21)
    for name, model in (("a1", GOAL), ("b2", 0.5 * GOAL)):
        saved = Checkpoint(model.copy(), None, None, 1000, 1000, 10)
        learner = Quadratic(0 * GOAL, 1e-5)
        start_site(swarm, name, learner, saved=saved, train={"cycle_min_s": 0.1})
        await asyncio.sleep(0.5)
    assert describe(host)["refusals"] == {}
