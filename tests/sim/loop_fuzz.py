"""A fuzzer of joined loops, which step, sync, report and end at random times, under faults.

Each step of a loop adds 1 to a value of its own, and the swarm only averages. So the sum of that
value over all models says whether each step has reached the swarm exactly once. Besides, no call
of a program raises or hangs, and loops that end together get results that have trained together.
"""

import asyncio
from dataclasses import replace

import numpy as np

from p2pfl.core.parameters import LARGE_VALUES
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.sim.threads import sleep
from tests.loop.programs import Loops, join
from tests.sim.mishaps import Mishaps, check_disk, checked, conditions_of, pick
from tests.sim.stalls import Stalls, check_recovery

FAULTS_S = 12.0
CALM_S = 45.0
"""Members that were dead are asked again within 30 s."""
PLAIN = {
    "train": {"momentum": 0, "cycle_min_s": 0.5},
    "gossip": {"catch_up_ratio": 0, "codec": "float32"},
    "checkpoint_every_s": 2.0,
}


def play(seed):
    return checked(_Run(seed))


class _Run:
    def __init__(self, seed):
        rng = np.random.default_rng([seed, 0x100B])
        self._loops = Loops(seed, conditions_of(rng))
        self.world, self.events = self._loops.world, self._loops.events
        is_large = seed % 20 == 19
        count = 2 if is_large else int(rng.integers(2, 6))
        self._size = LARGE_VALUES + 1 if is_large else count
        for number in range(count):
            self._loops.host(f"n{number}", 1.0 if is_large else pick(rng, [0.25, 0.5, 1.0]))
        self._is_plain = rng.random() < 0.6
        self._keeps_state = rng.random() < 0.5
        # a young model and `mixed` force hand-overs, which would hide a wrong pace
        self._age = 1000 if seed % 3 == 2 else 0
        self._steps = [0] * count
        self._running = set()
        self._results = {}
        self.mishaps = Mishaps(self.world, rng, self._start, keeps_state=self._keeps_state)
        # longer ones would outlast the time for which the outcome of an exchange is kept
        total_s = 20.0 if self._keeps_state else 200.0
        self._stalls = Stalls(self.world, seed, self.mishaps.story, FAULTS_S, total_s)

    async def script(self):
        async with asyncio.TaskGroup() as self._programs:
            await self.mishaps.happen(FAULTS_S)
            failures = await check_recovery(self.world)
        hosts = self.world.hosts
        failures += [failure for host in hosts for failure in check_disk(host)]
        for host in hosts:
            provenance = self._results.get(host)
            if provenance is None or len(provenance.contributors) < len(hosts):
                failures.append(f"the result of {host.name} is not of all: {provenance}")
        if self._keeps_state and self._is_plain:  # catching up drops the steps of one cycle
            counted = [host.disk.newest.own_steps for host in hosts]
            if counted != self._steps:
                failures.append(f"the nodes have counted {counted} of {self._steps} steps")
            total = sum(host.disk.newest.weights[: len(hosts)] for host in hosts)
            if not np.allclose(total, self._steps, atol=0.05):
                failures.append(f"the models add up to {total} after {self._steps} steps")
        return failures

    def _start(self, host):
        async def run():
            try:
                await self._loops.run(host.name, lambda: self._program(host))
            finally:
                self._running.discard(host)

        if host not in self._running:
            self._running.add(host)
            self._programs.create_task(run())

    def _charge_stalls_as_cpu_time(self, host):
        """A machine that swaps does that."""
        runtime = RUNTIME.get()
        timing = runtime.timing
        cpu_clock = self._stalls.stalling(host, lambda: timing.cpu_clock() + host.clock_ahead_s)
        RUNTIME.set(replace(runtime, timing=replace(timing, cpu_clock=cpu_clock)))

    def _program(self, host):
        self._charge_stalls_as_cpu_time(host)
        rng = self.world.rng("program", host.place, host.starts)
        weights = np.zeros(self._size, np.float32)
        with join(
            weights, resume=True, age=self._age, **(PLAIN if self._is_plain else {})
        ) as swarm:
            if swarm.status()["age"]:
                weights = swarm.mix(weights)  # gives those of the checkpoint
            while self.world.loop.time() < FAULTS_S + CALM_S and swarm.is_running:
                weights = weights.copy()
                weights[host.place] += 1
                self._steps[host.place] += 1
                weights = swarm.mix(weights)
                if rng.random() < 0.04 and not self._age:
                    with swarm.mixed():
                        swarm.report(accuracy=rng.random())
                elif rng.random() < 0.01:
                    sleep(rng.uniform(0, 2))
            if swarm.is_running:
                swarm.result()
                self._results[host] = swarm.provenance
