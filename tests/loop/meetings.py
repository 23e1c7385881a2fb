"""A script with arrays that meets the others, and remembers what it has got there."""

from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np

from p2pfl.errors import PartialResultError
from tests.loop.epochs import NAMES
from tests.loop.programs import join


@dataclass
class Meeter:
    """Each step adds 1 to a value of its own. Its score is its place among the `NAMES`."""

    name: str
    wait_for: int | None = 3
    by_steps: bool = False
    count: int = 5
    batches: int = 10
    options: dict = field(default_factory=dict)
    meets: object = lambda at: True
    inside: object = lambda swarm, at: False  # True breaks out
    models: dict = field(default_factory=dict)
    means: dict = field(default_factory=dict)
    loss: object = None  # of a meeting; with it, the script keeps a best model
    saved: list = field(default_factory=list)  # the meetings at which it has
    lacking: dict = field(default_factory=dict)
    end: dict | None = None

    def __call__(self):
        self._rank, self.numbers = NAMES.index(self.name), []
        self._weights = np.zeros(len(NAMES), np.float32)
        swarm = join(self._weights, name=self.name, **self.options)
        with suppress(PartialResultError), swarm:  # `end` says so
            (self._by_steps if self.by_steps else self._by_epochs)(swarm)
        self.result, self.end = swarm.result().tolist(), swarm.status()["progress"]
        return self

    def _by_epochs(self, swarm):
        for epoch in swarm.epochs(self.count, range(self.batches), wait_for=self.wait_for):
            for _ in epoch:
                self._train(swarm)
            if self._meet(swarm, int(epoch)):
                break

    def _by_steps(self, swarm):
        every = self.batches
        for step in swarm.steps(self.count * every, every=every, wait_for=self.wait_for):
            self.numbers.append(step)
            if step % every == 0 and self._meet(swarm, step // every):
                break
            self._train(swarm)

    def _train(self, swarm):
        self._weights = swarm.mix(self._weights + np.eye(len(NAMES), dtype=np.float32)[self._rank])

    def _meet(self, swarm, at):
        if not self.meets(at):
            return False
        with swarm.together() as weights:
            stops = self.inside(swarm, at)
            self.means[at] = swarm.mean(self._rank, rows=2**self._rank)
            self.models[at] = weights.tolist()
            if self.loss is not None:
                # later members have harder data, so a score without them is falsely good
                if swarm.is_best(swarm.mean(self.loss(at) + 10 * self._rank)):
                    self.saved.append(at)
                self.lacking[at] = swarm.lacking
        return stops


def mean_of(names):
    """What the members with these names pool; no two sets of them have the same."""
    ranks = [NAMES.index(name) for name in names]
    return sum(rank * 2**rank for rank in ranks) / sum(2**rank for rank in ranks)
