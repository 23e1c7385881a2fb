"""Does the simulator give what real processes give? Three scenarios on both engines.

    python benchmarks/engines.py [pair] [speeds] [thin]

The torch task `digits` runs for some epochs, so that all runs do the same work. Steps and cycles
are slow, so that the machine's own speed hardly matters. "At once" is the simulator as it runs
large swarms, without cues. A cell has the mean of the seeds, with the lowest and the highest.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
from _report import progress, run_parts

from p2pfl.scenario import Scenario
from p2pfl.scenario.checks import figures
from p2pfl.scenario.play import play
from p2pfl.scenario.sim_engine import stage_sim

SEEDS = (11, 12, 13)
STEP_S = 0.05
NODE = {"train": {"cycle_target_s": 0.5, "cycle_min_s": 0.5}}
TASK = """
from p2pfl.learning.task import find_task

digits = find_task("digits")
model, train_data, test_data = digits.model, digits.train_data, digits.test_data
learning_rate, batch_size, epochs = digits.rate, 16, 8
"""
RUNNERS = {
    "processes": ("processes", 0),
    "simulator": ("virtual", stage_sim.STEPWISE_NODES),
    "at once": ("virtual", 0),
}


def measure(runner: str, seed: int, tables: dict[str, Any]) -> dict[str, float]:
    engine, stepwise = RUNNERS[runner]
    with TemporaryDirectory() as folder, patch.object(stage_sim, "STEPWISE_NODES", stepwise):
        task = Path(folder, "by_epochs.py")
        task.write_text(TASK)
        scenario = Scenario(task=str(task), seed=seed, node=NODE, **tables)
        trace = play(scenario, engine=engine, folder=Path(folder, "run"))
    found = figures(trace)
    return {
        "accuracy": found["mean_accuracy"],
        "loss": found["mean_loss"],
        "seconds": trace.seconds,
        "MB sent": trace.sent[-1].sum() / 1e6,
    }


def compare(**tables: Any) -> list[dict[str, str]]:
    rows = []
    for runner in RUNNERS:
        progress(runner)
        runs = [measure(runner, seed, tables) for seed in SEEDS]
        rows.append({"": runner} | {key: _cell([run[key] for run in runs]) for key in runs[0]})
    return rows


def _cell(values: list[float]) -> str:
    return f"{np.mean(values):.3g} ({min(values):.3g} to {max(values):.3g})"


def pair() -> list[dict[str, str]]:
    return compare(nodes=2, compute={"step_s": STEP_S})


def speeds() -> list[dict[str, str]]:
    compute = {"step_s": STEP_S, "distribution": "factors", "factors": [1, 2, 4]}
    return compare(nodes=3, compute=compute)


def thin() -> list[dict[str, str]]:
    network = {"latency_s": 0.1, "up_bytes_per_s": 20_000}
    return compare(nodes=3, compute={"step_s": STEP_S}, network=network)


if __name__ == "__main__":
    run_parts(__doc__, [pair, speeds, thin], ("numpy", "torch"))
