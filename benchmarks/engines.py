"""Does the simulator give what real processes give? Four scenarios on both engines, and the costs.

    python benchmarks/engines.py [pair] [speeds] [thin] [shared] [costs]

The torch task `digits` runs for some epochs, so that all runs do the same work. Steps and cycles
are slow, so that the machine's own speed hardly matters. A cell has the mean of the seeds, with the
lowest and the highest.

`costs` has the CPU time of a gossip cycle besides its steps: what the node's pace times, and all.
The simulator's figures are in brackets.
"""

from __future__ import annotations

from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from _shared.costs import FIGURES, Case, real, simulated
from _shared.report import progress, run_parts

from p2pfl.scenario import Scenario
from p2pfl.scenario.checks import figures
from p2pfl.scenario.play import play

SEEDS = (11, 12, 13)
STEP_S = 0.05
NODE = {"train": {"cycle_target_s": 0.5, "cycle_min_s": 0.5}}
TASK = """
from p2pfl.learning.task import find_task

digits = find_task("digits")
model, train_data, test_data = digits.model, digits.train_data, digits.test_data
learning_rate, batch_size, epochs = digits.rate, 16, 8
"""
ROUNDS = """
import torch, p2pfl

def train(rank, world_size):
    model = torch.nn.Linear(500, 100)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with p2pfl.join("engines", model, optimizer, members=world_size, steps=40) as swarm:
        for _ in range(40):
            optimizer.zero_grad()
            model(torch.randn(8, 500)).square().mean().backward()
            optimizer.step()
            swarm.step()
"""
COSTS = (
    *(Case(is_loop, size, "float32") for is_loop in (False, True) for size in (5_000, 1_000_000)),
    *(Case(False, size, "near") for size in (5_000, 200_000, 1_000_000)),
    *(Case(False, 1_000_000, codec) for codec in ("float16", "int8")),
)
RUNNERS = {"processes": "processes", "simulator": "virtual"}


def measure(runner: str, seed: int, tables: dict[str, Any]) -> dict[str, float]:
    with TemporaryDirectory() as folder:
        task = Path(folder, "by_epochs.py")
        task.write_text(TASK)
        scenario = Scenario(task=str(task), seed=seed, node=NODE, **tables)
        trace = play(scenario, engine=RUNNERS[runner], folder=Path(folder, "run"))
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


def shared() -> list[dict[str, str]]:
    """Three nodes whose rounds wait for the line that they share."""
    rows = []
    for rate, engine in product((50_000, 200_000), ("processes", "virtual")):
        progress(f"{engine} at {rate} bytes/s")
        with TemporaryDirectory() as folder:
            Path(folder, "rounds.py").write_text(ROUNDS)
            tables = {"compute": {"step_s": STEP_S}, "network": {"shared_bytes_per_s": rate}}
            scenario = Scenario(nodes=3, program=f"{folder}/rounds.py:train", **tables)
            trace = play(scenario, engine=engine, folder=Path(folder, "run"))
        cells = {"seconds": figures(trace)["end_s"], "MB sent": trace.shared_bytes / 1e6}
        cells["line in use"] = figures(trace)["line_busy"]
        rows.append({"": f"{engine}, {rate:,} B/s"} | {k: f"{v:.3g}" for k, v in cells.items()})
    return rows


def costs() -> list[dict[str, Any]]:
    rows = []
    for case in COSTS:
        progress(str(case))
        row = {"": "loop" if case.is_loop else "task", "weights": case.weights, "codec": case.codec}
        both = zip(FIGURES, real(case), simulated(case), strict=True)
        rows.append(row | {name: f"{one:.3g} ({other:.3g})" for name, one, other in both})
    return rows


if __name__ == "__main__":
    run_parts(__doc__, [pair, speeds, thin, shared, costs], ("numpy", "torch"))
