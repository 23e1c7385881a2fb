"""What differential privacy costs in accuracy, with whole nodes in the simulator.

    python benchmarks/privacy.py [few] [many] [rates] [references] [--json]

The scenario is `private-20`, in gossip and by epochs. To save time, it takes a fifth of the default
private steps, at five times the rate. At unequal speeds, every second node is five times slower.
Each figure is the mean of three fresh seeds. The references are one node that has all data.

`rates` tries other learning rates and the default steps on twenty nodes, with the first seed. It
also shows what a run by epochs loses without steps from the common model.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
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


def accuracy(source: str, *changes: str, seeds: Sequence[int] = SEEDS) -> float:
    with TemporaryDirectory() as folder:
        (task := Path(folder, "task.py")).write_text(source)
        given = [f"task.name={task}", "measure.samples=2", "expect={}", *changes]
        runs = (simulate(load("private-20", given, seed, allow_code=True)) for seed in seeds)
        found = [figures(one)["mean_accuracy"] for one in runs]
    progress(f"{' '.join(changes)}: {' '.join(f'{one:.3f}' for one in found)}")
    return mean(found)


def modes(
    task: str, nodes: int, epsilon: float, speeds: str, steps: int = 60, rate: float = 2.5
) -> dict[str, partial[float]]:
    """Return how to measure each mode's accuracy."""
    compute = f'compute={{step_s=0.02, distribution="factors", factors={SPEEDS[speeds]}}}'
    swarm = f"nodes={nodes}", compute, f"node.privacy={{epsilon={epsilon}, steps={steps}}}"
    gossip = f"node.privacy.hours={steps / 30_000}", f"duration.seconds={steps / 5}"
    by_epochs = f"node.stop.members={nodes}", "duration={}"
    source = f"{TASKS[task]}learning_rate = {rate}\n"
    return {
        "gossip": partial(accuracy, source, *swarm, *gossip),
        "by epochs": partial(accuracy, source + "epochs = 10", *swarm, *by_epochs),
    }


def row(task: str, nodes: int, epsilon: float, speeds: str) -> dict[str, Any]:
    found = {name: run() for name, run in modes(task, nodes, epsilon, speeds).items()}
    return {"task": task, "nodes": nodes, "epsilon": epsilon, "speeds": speeds, **found}


def few() -> list[dict[str, Any]]:
    return [row(task, 5, 3, speeds) for task in TASKS for speeds in SPEEDS]


def many() -> list[dict[str, Any]]:
    return [row("digits", 20, epsilon, speeds) for epsilon in (1, 3) for speeds in SPEEDS]


def rates() -> list[dict[str, Any]]:
    rows = []
    for steps, rate in (60, 1.25), (60, 2.5), (60, 5), (300, 0.5):
        runs = modes("digits", 20, 3, "equal", steps, rate)
        runs["without common steps"] = partial(runs["by epochs"], "node.train.common_steps=false")
        found = {name: run(seeds=SEEDS[:1]) for name, run in runs.items()}
        rows.append({"steps": steps, "rate": rate, **found})
    return rows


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
    run_parts(__doc__, [few, many, rates, references], packages=("numpy",))
