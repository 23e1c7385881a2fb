"""A fuzzer of table sites and members without data, which agree on a spec under faults.

Every site has a class or a column of its own, so each arrival and each grown file may call for a
new spec. Once all is repaired they have one spec with all of it, keep it, mix, and hold the same
documents, in which each site counts once; and each disk gives a result under that spec.
"""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from p2pfl.products.tables.spec.spec_file import spec_of_model
from tests.products.tables.made_up import patients
from tests.sim.backups import forget_identity
from tests.sim.mishaps import Mishaps, check_disk, checked, conditions_of, pick
from tests.sim.sites import Sites
from tests.sim.stalls import Stalls

FAULTS_S = 20.0
SETTLING_S = 45.0
STEADY_S = 10.0
TRAIN = {"cycle_min_s": 2.0, "steps_max": 2, "evaluate_every_s": 20.0}


def rows_of(number, count):
    """Site 1 alone has the column `weight`, and each other site a class of its own."""
    rows = patients(count, number, wards=[f"ward {number}"])
    if number == 1:
        return [row | {"weight": 60 + at % 40} for at, row in enumerate(rows)]
    return [row | {"state": f"kind {number}"} if at % 4 else row for at, row in enumerate(rows)]


def play(seed):
    with TemporaryDirectory() as folder:
        return checked(_Run(seed, Path(folder)))


class _Run:
    def __init__(self, seed, folder):
        rng = self._rng = np.random.default_rng([seed, 0x517E])
        self.sites = sites = Sites(
            folder,
            seed=seed,
            conditions=conditions_of(rng),
            label="state",
            ignore="cost",
            train=TRAIN,
            status={"enabled": False},
        )
        self.world, self.events = sites.world, sites.events
        hosts = int(pick(rng, [0, 0, 1, 2]))
        self._rows = {}
        for number in range(int(rng.integers(2, 5))):
            is_hidden = hosts > 0 and rng.random() < 0.6
            site = sites.add(f"site{number}", rows_of(number, 60), behind_nat=is_hidden)
            self._rows[site] = 60
        for number in range(hosts):
            sites.add(f"host{number}")
        self.mishaps = Mishaps(
            self.world, rng, self.world.start, self._grow, self._lose_state, self._leave_for_days
        )
        Stalls(self.world, seed, self.mishaps.story, FAULTS_S, total_s=200.0)

    def _grow(self, host):
        if host in self._rows:
            self._rows[host] += 40
            self.sites.write(host, rows_of(host.place, self._rows[host]))

    def _lose_state(self, host):
        self.world.kill(host)
        pick(self._rng, [self.world.wipe, forget_identity])(host)

    def _leave_for_days(self, host):
        self.world.kill(host)
        self.sites.pass_days(2)

    async def script(self):
        await self.mishaps.happen(FAULTS_S)
        await asyncio.sleep(SETTLING_S)
        hosts = self.world.hosts
        before = [(host.node, host.node and host.node.state.mixes) for host in hosts]
        await asyncio.sleep(STEADY_S)
        for host, (node, mixes) in zip(hosts, before, strict=True):
            if node is None or host.node is not node:
                return [f"{host.name} has not settled"]
            if node.state.mixes == mixes:
                return [f"{host.name} does not mix"]
        failures = self._check_agreement()
        for host in hosts:
            await self.world.stop(host)
            failures += check_disk(host) + self._check_result(host)
        return failures

    def _check_agreement(self):
        nodes = [host.node for host in self.world.hosts]
        if len({node.layout.digest for node in nodes}) > 1:
            return ["the nodes have different models"]
        summaries = [
            {author: one.data for author, one in node.documents.store.named("summary").items()}
            for node in nodes
        ]
        if any(found != summaries[0] for found in summaries):
            return ["the nodes hold different summaries"]
        if len(summaries[0]) != len(self._rows):
            return [f"{len(self._rows)} sites count as {len(summaries[0])}"]
        return []

    def _check_result(self, host):
        result = host.disk.choose()
        spec = spec_of_model(result.about, result.path)
        if spec is None:
            return [f"the result of {host.name} has no spec"]
        classes = {"ill", "well", *(f"kind {site.place}" for site in self._rows)} - {"kind 1"}
        if set(spec.classes) != classes or "weight" not in spec.features:
            return [f"the result of {host.name} has {spec.classes} and {list(spec.features)}"]
        return []
