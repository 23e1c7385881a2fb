"""A search for faults of sealing: `python -m tests.sim.seal_fuzz --seeds 500 --jobs 2`.

Each seed runs a swarm with `--members` through crashes, partitions, frozen and late sites, on a LAN
or behind NATs. Some crashes aim at the moment of a proposal, a receipt or a seal. Then all is
repaired, and every site must end by itself, in bounded time and with the same model. All the while
no site may state a result that is not on its disk, or ever go back to a lower one.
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
from p2pfl.core.events import Stopped
from p2pfl.core.results.provenance import SEALED, decode_seal
from p2pfl.core.results.seal import model_digest
from p2pfl.learning.no_data import NoData, opaque_layout
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.ports import Evaluation, Examination, Update
from p2pfl.sim.faults import Conditions
from p2pfl.sim.world import World
from tests.sim.sites import Events

SIZE = 3000
FAULTS_S = 20.0
BOUND_S = 120.0
"""After the last repair, all sites have ended within this."""
STEPS = 400


class Site(Quadratic):
    """Takes a cycle's steps at once, and wants the last value of the model to be its own."""

    samples = rows = 100

    def step(self, weights, steps, momentum):
        return Update((self.target - weights) / 4, steps, 1.0, 1 / steps)

    def evaluate(self, weights):
        """The models differ, but by too little for a gain."""
        return Evaluation(1 + 1e-3 * float(weights[0] * 1000 % 1), None, 10)

    def tally(self, weights):
        return (self.target[-1:] - weights[-1:]).tobytes()

    def shift(self, tallies):
        return SIZE - 1, np.frombuffer(b"".join(tallies), np.float32).mean(keepdims=True)

    def examine(self, weights, *, in_detail):
        return Examination(self.evaluate(weights))


MOMENTS = {
    "a proposal": lambda own: own.proposal,
    "a final proposal": lambda own: own.proposal and own.proposal.candidate.ending,
    "a receipt": lambda own: own.answer and own.answer.receipt,
    "a result": lambda own: own.result,
    "a request to end": lambda own: own.ending,
    "a final result": lambda own: own.result and own.result.is_final,
}


def stored_seal(host):
    sealed = host.disk.listing().sealed
    return sealed and decode_seal(sealed.provenance.sealed.record)


class Search:
    """One seed."""

    def __init__(self, seed):
        self.rng = rng = np.random.default_rng([seed, 32])
        self.count = int(rng.integers(2, 6))
        self.has_host, self.has_drafts, signs, is_lossy = rng.random(4) < (0.4, 0.5, 0.5, 0.3)
        self.targets = rng.normal(size=(self.count, SIZE)).astype(np.float32)
        train = {"cycle_min_s": 1.0, "cycle_target_s": 1.0, "steps_max": STEPS, "momentum": 0.0}
        config = {
            "train": train,
            "gossip": {"codec": "float32", "exchanges_per_cycle": 1},
            "stop": {"members": self.count},
        }
        self.events = Events(lambda event: isinstance(event, Stopped))
        names = [f"site{place}" for place in range(self.count)] + ["host"] * int(self.has_host)
        self.world = World(
            seed=seed,
            names=names,
            config=NodeConfig.model_validate(config),
            learner=self._learner,
            step_s=rng.uniform(0.2, 1.5, len(names)) / STEPS,
            conditions=Conditions(0.02, 0.5, loss_probability=0.03 * is_lossy),
            recorder=self.events,
            signs=bool(signs),
        )
        self.sites = self.world.hosts[: self.count]
        for site in self.sites if self.has_host else ():
            site.site = site.name
        self.failures = []
        self.story = []
        self._ranks = {}

    def _learner(self, place, starts):
        learner = Site(self.targets[place % self.count], np.zeros(SIZE, np.float32), 0.1)
        if place == self.count:
            return NoData(opaque_layout(learner.layout.digest, SIZE))
        learner.examiner = learner if self.has_drafts else None
        return learner

    def run(self):
        with patch("p2pfl.core.results.pace.COST_SHARE", 1.0):  # more seals between the faults
            self.world.play(self._script)
        self.failures += [f"{name} died: {why}" for name, why in self.world.deaths.items()]
        return self.failures

    def _ended(self):
        stops = (place for place, event in self.events if "has ended" in event.reason)
        return {self.world.hosts[place] for place in stops}

    def _tell(self, what):
        self.story.append(f"{self.world.loop.now_s:.1f} s: {what}")

    async def _script(self):
        faults = [self._crash, self._crash_at_a_moment, self._partition, self._freeze]
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch())
            async with asyncio.TaskGroup() as injected:
                for host in self.world.hosts:
                    injected.create_task(self._start(host))
                for at in self.rng.integers(len(faults), size=self.rng.integers(2, 7)):
                    injected.create_task(faults[at]())
            self._tell("all is repaired")
            with suppress(TimeoutError):
                async with asyncio.timeout(BOUND_S):
                    while len(self._ended()) < self.count:  # noqa: ASYNC110
                        await asyncio.sleep(0.5)
            watching.cancel()
            self._check_end()

    # --- faults ----------------------------------------------------------------------------------

    def _some_host(self):
        return self.world.hosts[self.rng.integers(len(self.world.hosts))]

    async def _start(self, host):
        await asyncio.sleep(self.rng.uniform(0, FAULTS_S) * (self.rng.random() < 0.25))
        self._tell(f"{host.name} starts")
        self.world.start(host)

    async def _kill(self, host):
        if host.node is None:
            return
        self._tell(f"{host.name} is killed")
        self.world.kill(host, silently=bool(self.rng.integers(2)))
        await asyncio.sleep(self.rng.uniform(0.1, 15))
        self._tell(f"{host.name} restarts")
        self.world.start(host)

    async def _crash(self):
        await asyncio.sleep(self.rng.uniform(0, FAULTS_S))
        await self._kill(self._some_host())

    async def _crash_at_a_moment(self):
        name = list(MOMENTS)[self.rng.integers(len(MOMENTS))]
        hosts = self.world.hosts if "proposal" in name else [self._some_host()]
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
        order = self.rng.permutation([host.address for host in self.world.hosts]).tolist()
        cut = self.rng.integers(1, len(order))
        self._tell(f"{order[:cut]} are cut off")
        links = self.world.network.links.partition(order[:cut], order[cut:])
        await asyncio.sleep(self.rng.uniform(1, 20))
        self.world.network.links.repair(*links)

    async def _freeze(self):
        await asyncio.sleep(self.rng.uniform(0, FAULTS_S))
        host = self._some_host()
        if (process := host.process) is not None:
            self._tell(f"{host.name} freezes")
            self.world.pause(host)
            await asyncio.sleep(self.rng.uniform(1, 15))
            self.world.resume(host, process)

    # --- checks ----------------------------------------------------------------------------------

    def _fail(self, failure):
        if failure not in self.failures:
            self.failures.append(failure)

    async def _watch(self):
        seen = {}
        while True:
            await asyncio.sleep(0.25)
            for host in self.world.hosts:
                stated = host.node and host.node.sealer.sealing.ledger.own.result
                if stated is not seen.get(host) and host.node:
                    seen[host] = stated
                    self._check_result(host, stated)

    def _check_result(self, host, stated):
        stored = stored_seal(host)
        if stated and (not stored or stored.rank < stated.rank):
            self._fail(f"{host.name} states a result that is not on its disk")
        rank = stored.rank if stored else ()
        if rank < self._ranks.get(host, ()):
            self._fail(f"{host.name} has lost its result")
        self._ranks[host] = rank

    def _check_end(self):
        for site in self.sites:
            seal = stored_seal(site)
            if site not in self._ended() or not (seal and seal.is_final):
                self._fail(f"{site.name} has not ended with a model")
                continue
            model = site.disk.choose()
            if site.disk.listing().default != SEALED:
                self._fail(f"{site.name} would export another model")
            if model_digest(model.about["layout"], model.saved.weights) != seal.candidate.model:
                self._fail(f"{site.name} has other weights than its seal names")
            if {one.node for one in seal.receipts} != {one.disk.node for one in self.sites}:
                self._fail(f"the seal of {site.name} is not signed by all")
        ids = {seal.model_id for seal in map(stored_seal, self.sites) if seal}
        if len(ids) > 1:
            self._fail(f"the sites have {len(ids)} models")


def failures_of(seed):
    """What went wrong with a seed, followed by what happened; empty if all held."""
    logging.disable(logging.WARNING)
    try:
        search = Search(seed)
        return [*search.failures, *search.story] if search.run() else []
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
