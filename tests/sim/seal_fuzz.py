"""A search for faults of sealing: `python -m tests.sim.seal_fuzz --seeds 500 --jobs 2`.

Each seed runs a study with `--members` through crashes, partitions, frozen and late sites, on a LAN
or behind NATs. Some crashes aim at the moment of a proposal, a receipt or a seal. Some seeds add a
new spec, a time limit, a site that stays away for longer than the others wait, or a replaced site.
Then all is repaired, and the sites are started again until all have a complete result.

The host may have served a study that was given up, and a node may first come under another site's
name. Afterwards the sites make a second run, to which one comes late; or a site is started on a
later day; or a second study is made under the same name while a site of the first comes back.
`seal_checks.py` has what must hold all the while.
"""

# ruff: noqa: T201 (a command-line tool)

import argparse
import asyncio
import logging
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from unittest.mock import patch

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.results.seals.rules.phases import Phase
from p2pfl.sim.faults import Conditions
from p2pfl.sim.program import Program
from p2pfl.sim.world import World
from tests.sim import link_faults
from tests.sim.seal_checks import Checks, stored_seal
from tests.sim.seal_sites import SIZE, SPECS, Follower, Site, host_learner

FAULTS_S = 20.0
BOUND_S = 150.0
"""After the last repair, all sites have ended within this."""
STEPS = 400
WAIT_MINUTES = 0.5
DAY_S = 86_400


MOMENTS = {
    "a proposal": lambda own: own.proposal,
    "a final proposal": lambda own: own.proposal and own.proposal.candidate.ending,
    "a receipt": lambda own: own.answer and own.answer.receipt,
    "a result": lambda own: own.result,
    "a request to end": lambda own: own.ending,
    "a final result": lambda own: own.result and own.result.is_final,
}


class Search:
    """One seed."""

    def __init__(self, seed):
        self.rng = rng = np.random.default_rng([seed, 32])
        self.count = int(rng.integers(2, 5))
        self.has_host, self.has_drafts, signs, is_lossy = rng.random(4) < (0.5, 0.5, 0.5, 0.3)
        self.has_double, self.has_next_run = seed % 4 == 1, seed % 3 == 1
        self.story = []
        self.checks = Checks(self._tell)
        self.world = self.checks.world = World(
            seed=seed,
            names=(),
            config=NodeConfig(),
            learner=self._program,
            step_s=(),
            conditions=Conditions(0.02, 0.5, loss_probability=0.03 * is_lossy),
            recorder=self.checks,
            signs=bool(signs),
        )
        self.options = {}
        self.specs = {}
        self.study_of = {}
        self.sites = [self._add_site(f"site{at}", 1, self.count) for at in range(self.count)]
        self.hosts = [*self.sites]
        if self.has_host:
            self.hosts.append(self.world.add_host("host", 1 / STEPS))
        self.is_whole = True

    def _add_site(self, name, study, members):
        site = self.world.add_host(name, self.rng.uniform(0.2, 1.5) / STEPS)
        site.site = name if self.has_host else ""
        self.options[site] = {"members": members, "wait_minutes": WAIT_MINUTES}
        self.specs[site] = 0
        self.study_of[site] = study
        return site

    def _program(self, place, starts):
        host, checks = self.world.hosts[place], self.checks
        train = {"cycle_min_s": 1.0, "cycle_target_s": 1.0, "steps_max": STEPS, "momentum": 0.0}
        gossip = {"codec": "float32", "exchanges_per_cycle": 1}
        stop = self.options.get(host, {})
        config = NodeConfig.model_validate(
            {
                "train": train,
                "gossip": gossip,
                "stop": stop,
                "seal": True,
                "status": {"enabled": False},
            }
        )
        found = host.disk.checkpoint()
        spec = SPECS.get(found.about["layout"]) if found else 0
        if host not in self.options:
            return Program(host_learner(spec), config, Follower(host_learner, None))
        mark = checks.marks.setdefault(host.disk.node, len(checks.marks))
        checks.studies[mark] = self.study_of[host]
        checks.exits.pop(host, None)
        target = np.random.default_rng(mark).normal(size=SIZE).astype(np.float32)

        def run():
            return host.node.sealer.sealing.ledger.own.run

        def learner(spec):
            return Site(target, mark, spec, self.has_drafts, run)

        return Program(learner(spec), config, Follower(learner, lambda: self.specs[host]))

    def run(self):
        with patch("p2pfl.results.seals.rules.pace.COST_SHARE", 1.0):  # more seals between faults
            self.world.play(self._script)
        deaths = [f"{name} died: {why}" for name, why in self.world.deaths.items()]
        return [*self.checks.failures, *deaths]

    def _tell(self, what):
        self.story.append(f"{self.world.loop.now_s:.1f} s: {what}")

    async def _script(self):
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch())
            if self.has_host and self.rng.random() < 0.1:
                await self._study_that_is_given_up()
            if self.has_double:
                await self._double()
            await self._first_study()
            if self.is_whole and not self.checks.failures:
                if self.has_next_run:
                    await self._next_run()
                elif self.has_host and self.rng.random() < 0.6:
                    await self._second_study()
                else:
                    await self._later_day()
            watching.cancel()

    async def _watch(self):
        while True:
            await asyncio.sleep(0.25)
            for host in self.world.hosts:
                self.checks.look_at(host)

    async def _study_that_is_given_up(self):
        site = self._add_site("before", 0, 1)
        self.world.start(self.hosts[-1])
        self.world.start(site)
        await self._until(lambda: stored_seal(self.hosts[-1]), BOUND_S)
        await asyncio.sleep(self.rng.uniform(0, 2))
        self._tell("an earlier study is given up")
        await self.world.stop(site)
        # A site that comes while the host takes that one for present is a later comer of its run.
        await self._until(lambda: not self.hosts[-1].node.peers.is_member(site.disk.node), BOUND_S)
        await asyncio.sleep(self.rng.uniform(1, 30))

    async def _double(self):
        """The study lists its sites, and the last one first comes under the name of the first."""
        double = self._add_site("double", 1, self.count)
        double.name = self.sites[0].name
        for site in (*self.sites, double):
            self.options[site]["sites"] = [one.name for one in self.sites]
        if self.rng.integers(2):
            self.options[double]["minutes"] = 0.1
        self._tell(f"a second {double.name} comes in place of {self.sites[-1].name}")
        for host in self.hosts:
            self.world.start(double if host is self.sites[-1] else host)
        await asyncio.sleep(self.rng.uniform(5, FAULTS_S))
        await self.world.stop(double)

    async def _next_run(self):
        """One site begins it, and the others give their old command; the last does so late."""
        first, *others, late = (self.sites[at] for at in self.rng.permutation(self.count))
        await asyncio.gather(*map(self.world.stop, self.sites))
        for host in self.world.hosts:
            host.clock_ahead_s += 30 * DAY_S
            self.options.get(host, {}).pop("minutes", None)
        self._tell(f"{first.name} begins the next run")
        self.specs[first] += int(self.rng.integers(2))
        self.options[first]["next_run"] = True
        self.world.start(first)
        await asyncio.sleep(2)
        for site in others:
            self.world.start(site)
        await self._crash()
        del self.options[first]["next_run"]
        self._tell(f"{late.name} comes late")
        for site in self.sites:
            self.world.start(site)
        await self._until_all_have_ended(self.sites)
        if self.is_whole and {stored_seal(site).candidate.run for site in self.sites} != {2}:
            self.checks.fail("the second run has no result")

    async def _first_study(self):
        faults = [self._crash, self._crash_at_a_moment, self._partition, self._freeze]
        twists = [self._new_spec, self._time_limit, self._stay_away, self._replace]
        chosen = [faults[at] for at in self.rng.integers(4, size=self.rng.integers(1, 5))]
        chosen += [twist for twist in twists if self.rng.random() < 0.3]
        async with asyncio.TaskGroup() as injected:
            for fault in chosen:
                injected.create_task(fault())
            for host in self.hosts:
                injected.create_task(self._start(host))
        self._tell("all is repaired")
        await self._until_all_have_ended(self.sites)

    async def _until_all_have_ended(self, sites):
        """Start all again for as long as one lacks the complete result, as their operators do."""
        exits = self.checks.exits
        for _ in range(3):
            await asyncio.sleep(10)
            await self._until(lambda: not any(map(_ends_by_itself, sites)), BOUND_S)
            if all(exits.get(site) for site in sites):
                return
            if self.checks.stranded and any(self.specs.values()):
                self.is_whole = False  # a limit that the manual states: they need an export
                return
            self._tell("the sites are started again")
            for site in sites:
                self.options[site].pop("minutes", None)
                self.world.start(site)
        await self._until(lambda: not any(site.node for site in sites), BOUND_S)
        for site in sites if self.is_whole else ():
            if not exits.get(site):
                self.checks.fail(f"{site.name} has not ended with a model")

    async def _until(self, holds, within_s, every_s=0.5):
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not holds():  # noqa: ASYNC110
                    await asyncio.sleep(every_s)

    async def _later_day(self):
        for host in self.world.hosts:
            host.clock_ahead_s += 2 * DAY_S
        await self._start_finished_site()

    async def _start_finished_site(self):
        site = self._some_site()
        self._tell(f"{site.name} is started after the end")
        self.specs[site] += int(self.rng.integers(2))
        self.world.start(site)
        await asyncio.sleep(10)
        await self.world.stop(site)
        self.checks.check_default(site)

    async def _second_study(self):
        count = int(self.rng.integers(1, 3))
        sites = [self._add_site(f"next{at}", 2, count) for at in range(count)]
        async with asyncio.TaskGroup() as tasks:
            for site in sites:
                tasks.create_task(self._start(site))
            await asyncio.sleep(self.rng.uniform(0, 10))
            await self._start_finished_site()
        await self._until_all_have_ended(sites)

    # --- twists ----------------------------------------------------------------------------------

    def _some_site(self):
        return self.sites[self.rng.integers(len(self.sites))]

    async def _new_spec(self):
        await asyncio.sleep(self.rng.uniform(0, 2 * FAULTS_S))
        site = self._some_site()
        self._tell(f"the table of {site.name} calls for a new spec")
        self.specs[site] += 1

    async def _time_limit(self):
        site = self._some_site()
        self.options[site]["minutes"] = minutes = self.rng.uniform(0.05, 0.4)
        self._tell(f"{site.name} has {60 * minutes:.1f} s")

    async def _stay_away(self):
        await asyncio.sleep(self.rng.uniform(2, FAULTS_S))
        site, seconds = self._some_site(), 60 * WAIT_MINUTES + self.rng.uniform(5, 30)
        if self.rng.integers(2):  # the proposer, just when it may be the only one with a new seal
            site = min(self.sites, key=lambda one: one.disk.node)
            before = stored_seal(site)
            await self._until(lambda: stored_seal(site) != before, FAULTS_S, every_s=0.05)
        if self.rng.integers(2):
            await self._kill(site, seconds)
        else:
            await self._cut_off([site.address], seconds)

    async def _replace(self):
        """A site loses its disk, and comes back under its name or another."""
        await asyncio.sleep(self.rng.uniform(2, FAULTS_S))
        site = self._some_site()
        if site.node is None or any(
            stored_seal(one) and stored_seal(one).is_final for one in self.sites
        ):
            return
        self.world.kill(site)
        self.world.wipe(site)
        if self.rng.integers(2) and not self.has_double:
            site.name += "-new"
        self._tell(f"{site.name} replaces a site")
        self.is_whole = False  # it may come too late for this run, and wait for another
        self.world.start(site)

    # --- faults ----------------------------------------------------------------------------------

    def _some_host(self):
        return self.hosts[self.rng.integers(len(self.hosts))]

    async def _start(self, host):
        await asyncio.sleep(self.rng.uniform(0, FAULTS_S) * (self.rng.random() < 0.25))
        self._tell(f"{host.name} starts")
        self.world.start(host)

    async def _kill(self, host, seconds=None):
        if host.node is None:
            return
        self._tell(f"{host.name} is killed")
        self.world.kill(host, silently=bool(self.rng.integers(2)))
        await asyncio.sleep(seconds or self.rng.uniform(0.1, 15))
        self._tell(f"{host.name} restarts")
        self.world.start(host)

    async def _crash(self):
        await asyncio.sleep(self.rng.uniform(0, FAULTS_S))
        await self._kill(self._some_host())

    async def _crash_at_a_moment(self):
        name = list(MOMENTS)[self.rng.integers(len(MOMENTS))]
        hosts = self.hosts if "proposal" in name else [self._some_host()]
        for _ in range(int(2 * FAULTS_S / 0.1)):
            await asyncio.sleep(0.1)
            for host in hosts:
                if host.node and MOMENTS[name](host.node.sealer.sealing.ledger.own):
                    await asyncio.sleep(self.rng.uniform(0, 0.5))
                    self._tell(f"{host.name} has {name}")
                    return await self._kill(host)
        return None

    async def _partition(self):
        await asyncio.sleep(self.rng.uniform(0, FAULTS_S))
        order = self.rng.permutation([host.address for host in self.hosts]).tolist()
        await self._cut_off(order[: self.rng.integers(1, len(order))], self.rng.uniform(1, 20))

    async def _cut_off(self, addresses, seconds):
        self._tell(f"{addresses} are cut off for {seconds:.1f} s")
        others = [host.address for host in self.hosts if host.address not in addresses]
        links = link_faults.partition(self.world.network.links, addresses, others)
        await asyncio.sleep(seconds)
        self.world.network.links.repair(*links)

    async def _freeze(self):
        await asyncio.sleep(self.rng.uniform(0, FAULTS_S))
        host = self._some_host()
        if (process := host.process) is not None:
            self._tell(f"{host.name} freezes")
            self.world.pause(host)
            await asyncio.sleep(self.rng.uniform(1, 15))
            self.world.resume(host, process)


def _ends_by_itself(site):
    """Whether a site runs, and waits neither for sites to come nor to hand out its result."""
    sealer = site.node and site.node.sealer
    return sealer and sealer.sealing.phase not in (Phase.GATHERING, Phase.HANDING_OUT)


def failures_of(seed):
    """What went wrong with a seed, followed by what happened; empty if all held."""
    logging.disable(logging.WARNING)
    try:
        search = Search(seed)
        failures = search.run()
        return [*failures, *search.story] if failures else []
    finally:
        logging.disable(logging.NOTSET)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sim.seal_fuzz", description=__doc__)
    parser.add_argument("--seeds", type=int, default=500, help="how many")
    parser.add_argument("--from", type=int, default=0, dest="first", help="the first one")
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the work")
    args = parser.parse_args()
    seeds = range(args.first, args.first + args.seeds)
    failed = 0
    with ProcessPoolExecutor(args.jobs) as pool:
        for seed, failures in zip(seeds, pool.map(failures_of, seeds), strict=True):
            if failures:
                failed += 1
                print(f"seed {seed}:", *failures, sep="\n  ", flush=True)
    print(f"{len(seeds)} seeds, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
