"""A fuzzer of loops with `swarm.epochs`, which start late, validate, break and fail, under faults.

Every program ends. Its progress never falls, and none of its epochs is empty. It ends with the
weights that its disk has sealed, and all members of a complete end have the same.
"""

import asyncio
from contextlib import suppress

import numpy as np

from p2pfl.errors import RunError
from p2pfl.sim.threads import sleep
from tests.loop.epochs import Script, add_host
from tests.loop.programs import Loops
from tests.sim.mishaps import Mishaps, check_disk, checked, conditions_of, pick

FAULTS_S = 8.0
_OPTIONS = {"wait_minutes": 0.8, "checkpoint_every_s": 2.0, "train": {"cycle_min_s": 0.5}}


def play(seed):
    return checked(_Run(seed))


class _Run:
    def __init__(self, seed):
        rng = self._rng = np.random.default_rng([seed, 0xE90C])
        self._loops = Loops(seed, conditions_of(rng), signs=seed % 2 == 0)
        self.world, self.events = self._loops.world, self._loops.events
        names = "abcd"[: rng.integers(2, 5)]
        wait_for = pick(rng, [None, len(names), len(names)])
        self._scripts = {
            self._loops.host(name, pick(rng, [0.25, 0.5, 1.0])): Script(
                name, pick(rng, [1, 4, 10, 10]), 4, wait_for, _OPTIONS, self._after_epoch
            )
            for name in names
        }
        self._relay = add_host(self._loops) if seed % 4 == 3 else None
        self._has_broken = False
        self._running = set()
        self._ends = []
        self._failures = []
        self.mishaps = Mishaps(self.world, rng, self._start)

    async def script(self):
        async with asyncio.timeout(280), asyncio.TaskGroup() as self._programs:
            await self.mishaps.happen(FAULTS_S)
        for node, seal in self._ends:
            for _, other in self._ends:
                is_same_run = node in other.sites and other.candidate.run == seal.candidate.run
                are_complete = seal.is_complete and other.is_complete
                if is_same_run and are_complete and other.model_id != seal.model_id:
                    self._failures.append(f"{seal.sites[node]} has a second complete end")
        return self._failures + [one for host in self._scripts for one in check_disk(host)]

    def _after_epoch(self, swarm, epoch):
        habit = self._rng.random()
        if habit < 0.1:
            sleep(self._rng.uniform(0, 8))
        elif habit < 0.4:
            with swarm.mixed():
                swarm.report(accuracy=habit)
        elif habit < 0.43:
            raise ZeroDivisionError
        self._has_broken |= habit > 0.97
        return habit > 0.97

    def _start(self, host):
        if host not in self._scripts:
            if host.process is None:
                self._relay()
        elif host not in self._running:
            self._running.add(host)
            self._programs.create_task(self._run(host))

    async def _run(self, host):
        with suppress(RunError, ZeroDivisionError):
            if script := await self._loops.run(host.name, self._scripts[host]):
                self._check_end(host, script)
        self._running.discard(host)

    def _check_end(self, host, script):
        self.mishaps.story.append(f"{host.name}: {script.end['text']}")
        saved = host.disk.choose().saved
        sealed = saved.provenance.sealed
        if sealed is None or not sealed.is_final or saved.weights.tolist() != script.result:
            if not script.end["is_partial"]:
                self._failures.append(f"{host.name} does not hold a sealed result")
            return
        self._ends.append((self.world.id_of(host), sealed.seal))
        if sealed.seal.is_complete and not self._has_broken and script.epochs[-1] != 3:
            self._failures.append(f"{host.name} has had only the epochs {script.epochs}")
