"""Whole nodes on quadratics with a known optimum, under the usual optimizers and schedules."""

import asyncio
import math
from typing import NamedTuple

import numpy as np

from p2pfl.config import NodeConfig
from p2pfl.core.parameters import Entry, Layout
from p2pfl.ports import Learner, Update
from p2pfl.sim.faults import Conditions
from p2pfl.sim.world import World

SIZE, STEPS, STEP_S, NOISE = 32, 600, 0.02, 0.3
RATES = {"SGD": 0.05, "heavy ball": 0.005, "AdamW": 0.02}


def cosine(done):
    return (1 + math.cos(math.pi * min(done, 1))) / 2


SCHEDULES = {
    "constant": lambda done: 1.0,
    "warm-up": lambda done: min(done / 0.3, 1),
    "cosine": cosine,
    "steps": lambda done: 0.1 ** min(int(3 * done), 2),
    "restarts": lambda done: cosine(2.5 * done % 1),
    "one-cycle": lambda done: (
        1 - 0.96 * cosine(done / 0.3) if done < 0.3 else cosine((done - 0.3) / 0.7)
    ),
}


class Case(NamedTuple):
    """Out of step, schedules take from half the run to all of it, and nodes start late."""

    seed: int
    nodes: int
    optimizer: str
    schedule: str
    is_in_step: bool
    resumes: bool

    @classmethod
    def drawn(cls, seed):
        """Any 36 seeds in a row cover each optimizer with each schedule, in and out of step."""
        rng = np.random.default_rng(seed)
        optimizer, schedule = list(RATES)[seed // 12 % 3], list(SCHEDULES)[seed // 2 % 6]
        nodes = int(rng.integers(2, 9))
        return cls(seed, nodes, optimizer, schedule, seed % 2 == 0, rng.random() < 0.5)


class Site(Learner):
    """Minimises sum(curvature (x - target)^2) / 2 from noisy gradients."""

    layout = Layout((Entry("x", (SIZE,)),))
    evaluation_steps = None

    def __init__(self, case, place):
        self.rng = rng = np.random.default_rng([case.seed, place])
        self.case = case
        self.target = rng.normal(size=SIZE)
        self.curvature = np.geomspace(0.3, 3, SIZE) * rng.uniform(0.5, 1.5, SIZE)
        self.length = STEPS * (1 if case.is_in_step else rng.uniform(0.5, 1))
        self.late_s = 0 if case.is_in_step else rng.uniform(0, 0.1 * STEPS * STEP_S)
        self.taken = self.first = self.second = 0

    def initial(self):
        return np.full(SIZE, 2, np.float32)

    def direction(self, z):
        gradient = self.curvature * (z - self.target) + self.rng.normal(0, NOISE, SIZE)
        if self.case.optimizer == "SGD":
            return gradient
        self.first = 0.9 * self.first + gradient
        if self.case.optimizer == "heavy ball":
            return self.first
        self.second = 0.999 * self.second + 0.001 * gradient**2
        scale = np.sqrt(self.second / (1 - 0.999**self.taken))
        return 0.1 * self.first / (1 - 0.9**self.taken) / scale + 0.01 * z

    def step(self, weights, steps, momentum):
        z, rates = weights.astype(float), 0.0
        for _ in range(steps):
            level = SCHEDULES[self.case.schedule](self.taken / self.length)
            rate = RATES[self.case.optimizer] * level
            self.taken += 1
            z -= rate * (self.direction(z) + (0 if momentum is None else momentum))
            rates += rate
        return Update((z - weights).astype(np.float32), steps, 1.0, rates / steps)


class Deaf:
    def record(self, place, event): ...
    def on_down(self, place): ...
    def on_resume(self, place): ...


class Distances(NamedTuple):
    """From the swarm's optimum, in units of the distance of the sites' own optima."""

    farthest: float
    """Of any node, after the first third of the run."""
    final: float
    """Of the mean of all nodes."""


def run(case, **train):
    sites = [Site(case, place) for place in range(case.nodes)]
    targets = np.array([site.target for site in sites])
    optimum = np.average(targets, 0, [site.curvature for site in sites])
    unit = np.linalg.norm(targets - optimum, axis=1).mean()
    world = World(
        seed=case.seed,
        names=[f"n{place}" for place in range(case.nodes)],
        config=NodeConfig(train=train, seal=False),
        learner=lambda place, _: sites[place],
        step_s=[STEP_S] * case.nodes,
        jitter=0.1,
        conditions=Conditions(latency_s=0.001),
        recorder=Deaf(),
    )

    async def script():
        for host, site in zip(world.hosts, sites, strict=True):
            world.loop.call_at(site.late_s, world.start, host)
        farthest = 0.0
        for percent in range(100):
            await asyncio.sleep(STEPS * STEP_S / 100)
            if case.resumes and percent == 35 + case.seed % 41:
                for host in world.hosts[: 1 + case.seed % case.nodes]:
                    await world.stop(host)
                    world.start(host)
            if percent > 33:
                away = np.array([host.node.state.x for host in world.hosts]) - optimum
                farthest = max(farthest, np.linalg.norm(away, axis=1).max())
        return Distances(farthest / unit, np.linalg.norm(away.mean(0)) / unit)

    return world.play(script)
