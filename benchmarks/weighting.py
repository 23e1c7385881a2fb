"""What the data share gains where some nodes have few samples, half of them with random labels.

    python benchmarks/weighting.py [--json]

Two simulated nodes have 700 digits each, and four have 8. All take about 2,000 steps under each
rule of `train.weighting`. The figure is the nodes' mean accuracy in percent, over three seeds that
were not used for tuning.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy as np
from _report import run_parts, spread

from p2pfl.config import NodeConfig
from p2pfl.learning.datasets import digits
from p2pfl.learning.task import BUILT_IN, build_learner
from p2pfl.ports import Learner
from p2pfl.scenario.engine.observe import Recorder
from p2pfl.sim.world import World

SEEDS = range(8500, 8503)
LARGE, SMALL = (700, 700), (8, 8, 8, 8)
STEPS = 2000


def learners_for(seed: int) -> list[Learner]:
    x, y = digits().train
    rng = np.random.default_rng(seed)
    parts = np.split(rng.permutation(len(y)), np.cumsum(LARGE + SMALL))[:-1]
    data = [(x[rows], y[rows]) for rows in parts]
    for _, labels in data[len(LARGE) :]:
        labels[::2] = rng.integers(10, size=len(labels) // 2)
    tasks = [replace(BUILT_IN["digits-numpy"], train_data=lambda own=own: own) for own in data]
    return [build_learner(task, swarm=str(seed), seed=at) for at, task in enumerate(tasks)]


def accuracy(rule: str, seed: int) -> float:
    learners = learners_for(seed)
    world = World(
        seed=seed,
        names=[f"n{at}" for at in range(len(learners))],
        config=NodeConfig(train={"weighting": rule}, status={"enabled": False}),
        learner=lambda at, _: learners[at],
        step_s=np.full(len(learners), 0.005),
        jitter=0.2,
        recorder=Recorder(len(learners), lambda: world.loop.now_ns),
    )

    async def script() -> list[np.ndarray]:
        for host in world.hosts:
            world.start(host)
        while fmean(host.node.state.own_steps for host in world.hosts) < STEPS:
            await asyncio.sleep(0.03)
        return [host.node.result().weights.copy() for host in world.hosts]

    return 100 * fmean(learners[0].evaluate(x).accuracy for x in world.play(script))


def rules() -> list[dict[str, Any]]:
    return [
        {"rule": rule, "accuracy": spread([accuracy(rule, seed) for seed in SEEDS])}
        for rule in ("equal", "sqrt", "linear")
    ]


if __name__ == "__main__":
    run_parts(__doc__, [rules], ["numpy"])
