"""Whole roster nodes in virtual time: each behind its own NAT, with one member without data."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.config import NodeConfig
from p2pfl.core.replication.documents import LIFETIME_S
from p2pfl.core.wire.introduction import NO_MODEL
from p2pfl.errors import SumError
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.products.sums.rules.archive import Archive
from p2pfl.products.sums.rules.question import Roster
from p2pfl.sim.faults import Conditions
from p2pfl.sim.world import World
from tests.products.sums import in_memory
from tests.products.sums.rules.sites import MEAN, plan_of, spread
from tests.products.sums.simulated import QuestionFiles, start_site


class Swarm:
    def __init__(self, sites, *, loss=0.0, seed=0, host_model=NO_MODEL):
        self.world = World(
            seed=seed,
            names=["host", *(f"site-{at}" for at in range(sites))],
            config=NodeConfig(),
            learner=lambda *_: NoData(opaque_layout(host_model, 1)),
            step_s=[1.0] * (sites + 1),
            conditions=Conditions(latency_s=0.04, loss_probability=loss),
            recorder=SimpleNamespace(record=lambda *_: None, on_down=id, on_resume=id),
            signs=True,
        )
        self.host, *self.sites = self.world.hosts
        self.roster = Roster({self.world.id_of(site): site.name for site in self.sites})
        self.rows = {site: np.random.default_rng(site.place).random(30) for site in self.sites}
        self.sums = {}

    def start(self, *hosts):
        for host in hosts or self.world.hosts:
            if host is self.host:
                self.world.start(host)
                continue
            host.site = host.name
            self.sums[host] = start_site(
                self.world,
                host,
                NoData(opaque_layout(NO_MODEL, 1)),
                self.roster,
                partial(plan_of, self.rows[host]),
                approves_all=True,
            )

    async def ask(self):
        await self.sums[self.sites[0]].submit(lambda site, now: site.ask(MEAN, now))

    def results(self):
        disks = (site.disk for site in self.sites if "1.result" in site.disk.questions)
        return [Archive(QuestionFiles(disk)).result(1).values for disk in disks]

    def is_done(self):
        return len(self.results()) == len(self.sites)

    async def done(self, within_s):
        async with asyncio.timeout(within_s):
            for sums in self.sums.values():
                while 1 not in sums.overview.records:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
                await sums.ended(1)

    def check(self, script):
        self.world.play(script)
        expected = in_memory.run([spread(rows) for rows in self.rows.values()]).result.values
        assert self.results() == [expected] * len(self.sites)
        assert not self.world.deaths


@pytest.mark.ci_cases("1111111111111111")
@pytest.mark.slow
@pytest.mark.parametrize("host_model", [NO_MODEL, "1" * 16])
def test_sites_behind_nats_have_their_result_in_seconds_whatever_model_the_host_keeps(host_model):
    swarm = Swarm(4, host_model=host_model)

    async def script():
        swarm.start()
        await asyncio.sleep(30)
        await swarm.ask()
        await swarm.done(within_s=20)
        await asyncio.sleep(15)
        assert all(site.node.documents.hurried_s == np.inf for site in swarm.sites)

    swarm.check(script)


def test_setting_one_clock_a_month_ahead_ends_no_question(monkeypatch):
    swarm = Swarm(3)
    first, *others = swarm.sites

    async def script():
        swarm.start(swarm.host, first)
        await swarm.ask()
        clock = swarm.world.clock(first)
        monkeypatch.setattr(swarm.sums[first], "_wall_clock", lambda: clock() + 30 * 86_400)
        swarm.start(*others)
        await swarm.done(within_s=120)

    swarm.check(script)


def crashing(sites, seed):
    """A site is killed every other second until all have the result, and the host once."""
    swarm = Swarm(sites, loss=0.05, seed=seed)
    rng = np.random.default_rng(seed)

    async def script():
        swarm.start()
        await swarm.ask()
        for kill in range(200):
            if swarm.is_done():
                return
            victim = swarm.host if kill == 4 else swarm.sites[rng.integers(sites)]
            await asyncio.sleep(rng.uniform(0, 2))
            swarm.world.kill(victim)
            await asyncio.sleep(1)
            swarm.start(victim)

    swarm.check(script)
    assert sum(host.starts - 1 for host in swarm.world.hosts) >= 5


@pytest.mark.extended
def test_crashes_and_loss_change_no_bit_of_the_result():
    crashing(4, seed=1)


@pytest.mark.extended
def test_32_sites_with_crashes_and_loss_get_the_result_in_memory_bit_for_bit():
    crashing(32, seed=0)


@pytest.mark.extended
def test_sites_that_are_never_on_together_get_there_although_all_documents_expire_once():
    swarm = Swarm(3)

    async def script():
        swarm.start(swarm.host)
        for turn in range(15):
            site = swarm.sites[turn % 3]
            swarm.start(site)
            if turn == 0:
                await swarm.ask()
            await asyncio.sleep(10)
            await swarm.world.stop(site)
            if turn == 4:  # a weekend
                await swarm.world.stop(swarm.host)
                await asyncio.sleep(3 * LIFETIME_S)
                swarm.start(swarm.host)
                await asyncio.sleep(1)
                assert not swarm.host.node.documents.store

    swarm.check(script)


def calling(script, sites=3):
    swarm = Swarm(sites)

    async def started():
        swarm.start()
        async with asyncio.timeout(300):
            await script(swarm)

    swarm.world.play(started)


def all_sum(swarm, name, arrays):
    calls = (
        sums.sum(name, array) for sums, array in zip(swarm.sums.values(), arrays, strict=False)
    )
    return asyncio.gather(*calls, return_exceptions=True)


def test_the_nth_call_of_a_name_meets_the_nth_call_at_every_other_site():
    async def script(swarm):
        async def loop(sums, own):
            await asyncio.sleep(5 * own)
            return [(await sums.sum("beds", [[own], [turn]])).tolist() for turn in range(3)]

        loops = (loop(sums, own) for own, sums in enumerate(swarm.sums.values()))
        assert await asyncio.gather(*loops) == [[[[3], [0]], [[3], [3]], [[3], [6]]]] * 3

    calling(script)


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_call_that_was_cut_off_gets_its_total_when_it_is_repeated(is_restarted):
    async def script(swarm):
        first, *others = swarm.sites
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(swarm.sums[first].sum("beds", 1), 5)
        if is_restarted:
            swarm.world.kill(first)
            swarm.start(first)
        waiting = asyncio.gather(*(swarm.sums[site].sum("beds", 2) for site in others))
        await asyncio.sleep(20)
        assert await swarm.sums[first].sum("beds", 1) == 5
        assert await waiting == [5, 5]

    calling(script)


@pytest.mark.slow
def test_a_call_that_is_repeated_with_other_values_ends_its_sum_and_the_next_one_works():
    async def script(swarm):
        first, second, _ = swarm.sums.values()
        waiting = asyncio.gather(second.sum("beds", 2), return_exceptions=True)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(first.sum("beds", 1), 15)
        with pytest.raises(SumError, match="the values of this site have changed"):
            await first.sum("beds", 7)
        assert "ended at site-0" in str(*await waiting)
        await asyncio.sleep(15)
        assert await all_sum(swarm, "beds", [7, 2, 1]) == [10] * 3

    calling(script)


@pytest.mark.extended
def test_the_site_that_answers_last_may_stop_as_soon_as_it_has_the_total():
    async def script(swarm):
        async def program(site):
            await asyncio.sleep(15 * site.place)
            total = await swarm.sums[site].sum("beds", site.place)
            await swarm.sums[site].hand_over()
            await swarm.world.stop(site)
            return total

        assert await asyncio.gather(*map(program, swarm.sites)) == [6] * 3
        assert swarm.world.loop.time() < 45 + 10

    calling(script)


def test_wrong_values_are_one_sentence():
    async def script(swarm):
        sums = swarm.sums[swarm.sites[0]]
        for name, array, text in [
            ("", 1, "needs a name"),
            ("x", ["1"], "needs real numbers"),
            ("x", [[1], [1, 2]], "needs real numbers"),
            ("x", [1j], "needs real numbers"),
            ("x", [np.nan], "not finite"),
            ("x", [], "expected 1 to 60,000"),
        ]:
            with pytest.raises(SumError, match=text):
                await sums.sum(name, array)
        assert sums.overview.records == {}
        errors = await all_sum(swarm, "x", [[1], [1], [1, 2]])
        assert all(isinstance(error, SumError) for error in errors)
        assert any("values, expected" in str(error) for error in errors)

    calling(script)


def test_a_call_does_not_wait_for_a_node_that_has_stopped():
    async def script(swarm):
        waiting = asyncio.gather(swarm.sums[swarm.sites[0]].sum("x", 1), return_exceptions=True)
        await asyncio.sleep(2)
        await swarm.world.stop(swarm.sites[0])
        assert "the node has stopped" in str(*await waiting)

    calling(script)
