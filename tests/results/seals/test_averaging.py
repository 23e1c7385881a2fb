"""Where the sites' estimates of the mean lean, a seal is their average by mass."""

import asyncio
from dataclasses import replace

import msgpack
import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.results.seal import pack
from p2pfl.learning.no_data import NoData
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import build_learner, find_task
from p2pfl.results.seals.averaging import Averaging
from p2pfl.results.seals.rules.statement import Statement, unpack_statement
from p2pfl.sim.world import World
from tests.results.seals.runs import run_of, until_ended
from tests.results.seals.test_poor_links import change_copies
from tests.sim.sites import Events, until

ROWS = 100, 400, 900
"""The masses are 1, 2 and 3."""
ESTIMATES = 0.6, 1.2, 2.4
OF_ALL = (0.6 + 2 * 1.2 + 3 * 2.4) / 6
WITHOUT_THIRD = (0.6 + 2 * 1.2) / 3


class Trio:
    """Three sites, of which the first proposes, and perhaps a relay."""

    def __init__(self, topology="ring", behind_nat=(), has_relay=False, hidden=2, **stop):
        task = replace(find_task("digits-numpy"), model=lambda: MLP(64, hidden, 10))
        x, y = task.train_data()
        learners = [
            build_learner(replace(task, train_data=lambda n=n: (x[:n], y[:n])), swarm="it", seed=n)
            for n in ROWS
        ]
        learners.append(NoData(learners[0].layout))
        settings = {"topology": topology, "train": {"cycle_min_s": 0.5, "steps_max": 1}}
        self.world = World(
            seed=0,
            names=["east", "north", "west", "relay"][: 3 + has_relay],
            config=NodeConfig.model_validate({"stop": {"members": 3} | stop} | settings),
            learner=lambda place, starts: learners[place],
            step_s=[0.1] * 4,
            recorder=Events(),
            has_ordered_ids=True,
        )
        self.sites = self.world.hosts[:3]
        for place in behind_nat:
            self.sites[place].site = f"NAT {place}"
        self.texts = set()

    async def meet(self):
        """Let them train, and then give each an estimate that shows in the seal."""
        for host in self.world.hosts:
            self.world.start(host)
        await until(lambda: all(h.node and run_of(h)["state"] == "training" for h in self.sites))
        await asyncio.sleep(10)
        for host, value in zip(self.sites, ESTIMATES, strict=True):
            estimate = np.full_like(host.node.state.x, value)
            host.node.state.swarm_model = estimate.view

    async def end(self, within_s=20):
        """Return the one value that all weights of the final model have."""
        await self.sites[1].node.sealer.finish()

        def has_ended():
            self.texts |= {run_of(host)["text"] for host in self.sites if host.node}
            return not any(host.node for host in self.sites)

        await until(has_ended, within_s)
        assert (await until_ended(*self.sites)).is_complete
        (value,) = np.unique(self.sites[2].disk.choose().saved.weights)
        return pytest.approx(value)

    def sealed(self, change=lambda: None, within_s=20):
        async def script():
            await self.meet()
            change()
            return await self.end(within_s)

        return self.world.play(script)


@pytest.mark.parametrize(
    "network",
    [{}, {"behind_nat": [0]}, {"behind_nat": [0, 2]}, {"behind_nat": [0, 1, 2], "has_relay": True}],
    ids=["open", "proposer behind NAT", "through a site", "through a relay"],
)
def test_a_seal_is_the_average_of_the_estimates_by_mass(network):
    assert Trio(**network).sealed() == OF_ALL


def test_nothing_is_fetched_where_all_mix_whole_models_with_each_other():
    assert Trio("full").sealed() == ESTIMATES[0]


def test_exchanges_of_low_rank_make_the_sites_average():
    trio = Trio("full", hidden=1000)
    trio.world.network.conditions.shared_bytes_per_s = 150e3
    assert trio.sealed(within_s=60) == OF_ALL


def test_a_site_that_states_no_lean_is_not_waited_for_and_still_signs(monkeypatch):
    trio, follow = Trio(), Averaging.follow

    async def unless_west(averaging):
        if averaging.sealing.ledger.own.name != "west":
            await follow(averaging)

    monkeypatch.setattr(Averaging, "follow", unless_west)
    assert trio.sealed() == WITHOUT_THIRD


def test_a_stored_statement_of_0_17_is_read_as_one_without_a_lean():
    statement = Statement("east", "0" * 16, has_data=True)
    fields = msgpack.unpackb(pack(replace(statement, leans=True)))
    assert unpack_statement(msgpack.packb(fields[:-5])) == statement


def test_an_outdated_estimate_is_left_out():
    trio = Trio()

    def outdate():
        trio.sites[2].node.state.mean.is_current = lambda age: False

    assert trio.sealed(outdate) == WITHOUT_THIRD


def test_an_estimate_that_never_arrives_is_given_up(monkeypatch):
    trio = Trio()

    def lose(send, source, nbytes, model):
        west = trio.sites[2].node
        estimate = west and west.sealer.sealing.ledger.own.estimate
        if not estimate or estimate.model != model:
            send()

    change_copies(monkeypatch, lose)
    monkeypatch.setattr("p2pfl.results.seals.averaging._SILENT_S", 15)
    assert trio.sealed(within_s=60) == WITHOUT_THIRD
    assert any("averaging the sites' models; fetching the model" in text for text in trio.texts)


@pytest.mark.extended
def test_nobody_gives_up_while_an_estimate_crawls_to_the_relay(monkeypatch):
    trio = Trio(behind_nat=[0, 1, 2], has_relay=True, hidden=3000, wait_minutes=0.5)

    def crawl(send, source, nbytes, model):
        source.up_bytes_per_s = 15_000 if source is trio.sites[2].process.transport else None
        send()
        source.up_bytes_per_s = None

    change_copies(monkeypatch, crawl)
    monkeypatch.setattr("p2pfl.results.seals.averaging._SILENT_S", 35)
    monkeypatch.setattr("p2pfl.results.seals.rules.sealing._SILENT_MIN_S", 40)
    assert trio.sealed(within_s=120) == OF_ALL
    assert trio.world.loop.now_s > 70


def test_the_others_average_without_a_site_that_dies_when_it_is_asked():
    trio = Trio(wait_minutes=0.1)
    east, north, west = trio.sites

    async def script():
        await trio.meet()
        west.node.sealer.averaging.sources = dict  # so its estimate stays where it is
        await north.node.sealer.finish()
        await until(lambda: east.node.sealer.averaging.is_collecting)
        trio.world.kill(west)
        return await until_ended(east, north, within_s=60)

    assert trio.world.play(script).is_partial
    assert east.disk.choose().saved.weights == pytest.approx(WITHOUT_THIRD)
