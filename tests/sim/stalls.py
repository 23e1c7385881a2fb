"""Stalls at random places in the code, and the check that every node gets over them.

A paused host stops between two callbacks, while a real one may stop anywhere. Code can notice that
only where it reads a clock. So each such line may find that its host's time has leapt, and a line
that runs rarely is as likely to as one that runs all the time.
"""

import asyncio
import sys

import numpy as np

from tests.sim.mishaps import pick

RECOVERY_S = 30.0
_STEADY_S = 10.0


class Stalls:
    """Lets a world's hosts stall before `until_s`, each for at most `total_s` in all."""

    def __init__(self, world, seed, story, until_s, total_s):
        self._rng = np.random.default_rng([seed, 0x57A1])
        self._share_of_lines = pick(self._rng, [0.0, 0.05, 0.1, 0.2])
        self._loop, self._story = world.loop, story
        self._until_s, self._total_s = until_s, total_s
        self._readings_left = {}
        clock_of = world.clock
        world.clock = lambda host: self.stalling(host, clock_of(host))

    def stalling(self, host, clock):
        """Return a clock at whose readings the host may stall."""

        def read():
            if self._loop.time() < self._until_s:
                self._on_reading(host, sys._getframe(1))
            return clock()

        return read

    def _on_reading(self, host, frame):
        rng, line = self._rng, (host, frame.f_code, frame.f_lineno)
        if line not in self._readings_left:
            is_chosen = rng.random() < self._share_of_lines
            self._readings_left[line] = pick(rng, [1, 2, 5, 15]) if is_chosen else 0
        self._readings_left[line] -= 1
        if self._readings_left[line] != 0:
            return
        seconds = pick(rng, [1.0, 4.0, 4.0, 30.0])
        if host.clock_ahead_s + seconds <= self._total_s:
            host.clock_ahead_s += seconds
            what = f"stall {host.name} for {seconds:g} s in {frame.f_code.co_qualname}"
            self._story.append(f"{self._loop.time():5.2f} s: {what}")


async def check_recovery(world):
    """Wait `RECOVERY_S`, in the last part of which every node must add steps and mix."""
    await asyncio.sleep(RECOVERY_S - _STEADY_S)
    states = {host.name: host.node.state for host in world.hosts}
    before = {name: (state.own_steps, state.mixes) for name, state in states.items()}
    await asyncio.sleep(_STEADY_S)
    failures = []
    for name, (steps, mixes) in before.items():
        if states[name].own_steps == steps:
            failures.append(f"{name} adds no steps {RECOVERY_S:g} s after the last fault")
        if states[name].mixes == mixes:
            failures.append(f"{name} does not mix {RECOVERY_S:g} s after the last fault")
    return failures
