"""A small script with `swarm.epochs`, whose steps each add 1 to a value of its own."""

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass, field

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.errors import PartialResultError
from p2pfl.learning.no_data import NoData
from p2pfl.loop.background.arrays import ArrayWeights
from p2pfl.sim.program import Program
from tests.loop.programs import join

NAMES = "abcde"


@dataclass
class Script:
    """Call it to run it; it remembers what it has seen."""

    name: str
    batches: int = 20
    count: int = 5
    wait_for: int | None = None
    options: dict = field(default_factory=dict)
    after_epoch: object = lambda swarm, epoch: False  # True breaks out
    at_least: float = 0.0

    def __call__(self):
        self.epochs, self.seen, self.progress = [], [], []
        self.end = self.result = None
        weights = np.zeros(len(NAMES), np.float32)
        step = np.eye(len(NAMES), dtype=np.float32)[NAMES.index(self.name)]
        with self._ending(), join(weights, name=self.name, **self.options) as swarm:
            terms = {"wait_for": self.wait_for, "at_least": self.at_least}
            for epoch in swarm.epochs(self.count, range(self.batches), **terms):
                self.epochs.append(int(epoch))
                before = len(self.seen)
                for batch in epoch:
                    self.seen.append(batch)
                    self.progress.append(swarm.progress)
                    weights = swarm.mix(weights + step)
                assert len(self.seen) > before
                if self.after_epoch(swarm, epoch):
                    break
        assert self.progress == sorted(self.progress)
        self.result, self.end = swarm.result().tolist(), swarm.status()["progress"]
        return self

    @contextmanager
    def _ending(self):
        self.partial = ""
        try:
            yield
        except PartialResultError as error:
            self.partial = str(error)


def add_host(loops, size=5, layout=None):
    """Put all devices so far behind NATs; return what starts a host without data for them."""
    for device in loops.world.hosts:
        device.site = device.name
    host = loops.host("host")
    layout = layout or ArrayWeights(np.zeros(size, np.float32), None, {}).layout
    config = NodeConfig(swarm="loop", name="host")
    return lambda: loops.world.start(host, Program(NoData(layout), config))


def play(loops, *scripts, meanwhile=None, starts=None):
    """Run scripts side by side, some later than others; return the virtual seconds."""

    async def run(script):
        await asyncio.sleep((starts or {}).get(script.name, 0))
        await loops.run(script.name, script)

    async def all_of_them():
        async with asyncio.timeout(600):
            await asyncio.gather(*map(run, scripts), *([meanwhile()] if meanwhile else []))
        return loops.world.loop.time()

    return loops.play(all_of_them)


def have_one_result(*scripts, is_partial=False):
    for script in scripts:
        assert script.result == scripts[0].result
        assert script.end["result"]["id"] == scripts[0].end["result"]["id"]
        assert script.end["state"] == "ended"
        assert script.end["is_partial"] == is_partial, script.end["text"]
    return True
