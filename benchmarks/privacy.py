"""What differential privacy costs in accuracy, with whole nodes in the simulator.

    python benchmarks/privacy.py [--json]

The scenario is `private-20`, with the defaults of `[privacy]`. The references are one node that has
all data, with the same epsilon and without noise. Figures are means over three seeds that were not
used for tuning.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Any

from _report import progress, run_parts

from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

SEEDS = range(8400, 8403)
WAVELETS = Path(__file__).parents[1] / "examples" / "private_images.py"
CASES = (
    ("digits-linear", 20, 1),
    ("digits-linear", 20, 3),
    ("digits-linear", 5, 3),
    ("mnist5k-linear", 10, 3),
    (WAVELETS, 10, 3),
)
"""The task, the number of nodes, and epsilon."""


@cache
def runs(*changes: str) -> list[float]:
    progress(" ".join(changes))
    keys = [*changes, "measure.samples=10"]
    scenarios = (load("private-20", keys, seed, allow_code=True) for seed in SEEDS)
    return [figures(simulate(scenario))["mean_accuracy"] for scenario in scenarios]


def accuracy() -> list[dict[str, Any]]:
    rows = []
    for task, nodes, epsilon in CASES:
        data, noise = f"task.name={task}", f"node.privacy.epsilon={epsilon}"
        swarm = runs(data, noise, f"nodes={nodes}")
        rows.append(
            {
                "task": Path(task).name,
                "nodes": nodes,
                "epsilon": epsilon,
                "swarm": fmean(swarm),
                "worst seed": min(swarm),
                "one place": fmean(runs(data, noise, "nodes=1", "node.privacy.members=1")),
                "without noise": fmean(runs(data, "nodes=1", "node.privacy={}", "expect={}")),
            }
        )
        progress(str(rows[-1]))
    return rows


if __name__ == "__main__":
    run_parts(__doc__, [accuracy], packages=("numpy",))
