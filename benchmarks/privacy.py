"""What differential privacy costs in accuracy, with whole nodes in the simulator.

    python benchmarks/privacy.py [few] [many] [references] [--json]

The scenario is `private-20`, in gossip and by epochs. To save time, it takes a fifth of the default
private steps, at five times the rate. At unequal speeds, every second node is five times slower.
Each figure is the mean of three fresh seeds. The references are one node that has all data.
"""

from __future__ import annotations

from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

from _shared.report import progress, run_parts

from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

SEEDS = 9101, 9102, 9103
_LINEAR = """from p2pfl.learning.datasets import {0}
from p2pfl.learning.numpy_learner import MLP
train_data, test_data = lambda: {0}().train, lambda: {0}().test
model = lambda: MLP({1}, 10)
"""
TASKS = {
    "digits": _LINEAR.format("digits", 64),
    "pixels": _LINEAR.format("mnist5k", 784),
    "wavelets": (Path(__file__).parents[1] / "examples" / "private_images.py").read_text(),
}
FAST = "learning_rate = 2.5\n"
SPEEDS = {"equal": [1], "unequal": [1, 5]}


def accuracy(source: str, *changes: str) -> float:
    with TemporaryDirectory() as folder:
        (task := Path(folder, "task.py")).write_text(source)
        given = [f"task.name={task}", "measure.samples=2", "expect={}", *changes]
        runs = (simulate(load("private-20", given, seed, allow_code=True)) for seed in SEEDS)
        found = [figures(one)["mean_accuracy"] for one in runs]
    progress(f"{' '.join(changes)}: {' '.join(f'{one:.3f}' for one in found)}")
    return mean(found)


def row(task: str, nodes: int, epsilon: float, speeds: str) -> dict[str, Any]:
    compute = f'compute={{step_s=0.02, distribution="factors", factors={SPEEDS[speeds]}}}'
    swarm = f"nodes={nodes}", compute
    noise = f"node.privacy={{epsilon={epsilon}, steps=60}}"
    gossip = noise, "node.privacy.hours=0.002", "duration.seconds=12"
    by_epochs = noise, f"node.stop.members={nodes}", "duration={}"
    return {
        "task": task,
        "nodes": nodes,
        "epsilon": epsilon,
        "speeds": speeds,
        "gossip": accuracy(TASKS[task] + FAST, *swarm, *gossip),
        "by epochs": accuracy(TASKS[task] + FAST + "epochs = 10", *swarm, *by_epochs),
    }


def few() -> list[dict[str, Any]]:
    return [row(task, 5, 3, speeds) for task in TASKS for speeds in SPEEDS]


def many() -> list[dict[str, Any]]:
    return [row("digits", 20, epsilon, speeds) for epsilon in (1, 3) for speeds in SPEEDS]


def references() -> list[dict[str, Any]]:
    alone = "nodes=1", "duration.seconds=12"
    return [
        {
            "task": task,
            "epsilon 3": accuracy(
                source + FAST, *alone, "node.privacy={epsilon=3, steps=60, members=1, hours=0}"
            ),
            "without noise": accuracy(source, *alone, "node.privacy={}"),
        }
        for task, source in TASKS.items()
    ]


if __name__ == "__main__":
    run_parts(__doc__, [few, many, references], packages=("numpy",))
