"""What differential privacy costs in accuracy, with whole nodes in the simulator.

    python benchmarks/privacy.py [--json]

The scenario is `private-20`, with the defaults of `[privacy]`. The references are one node that has
all data, with the same epsilon and without noise. Each figure is one run, with a seed that was not
used for tuning.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Any

from _shared.report import progress, run_parts

from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

SEED = 8400
WAVELETS = Path(__file__).parents[1] / "examples" / "private_images.py"
CASES = (
    ("digits-linear", 20, 1),
    ("digits-linear", 20, 3),
    ("digits-linear", 5, 3),
    ("mnist5k-linear", 5, 3),
    (WAVELETS, 5, 3),
)
"""The task, the number of nodes, and epsilon."""


@cache
def run(*changes: str) -> float:
    progress(" ".join(changes))
    scenario = load("private-20", [*changes, "measure.samples=10"], SEED, allow_code=True)
    return figures(simulate(scenario))["mean_accuracy"]


def accuracy() -> list[dict[str, Any]]:
    rows = []
    for task, nodes, epsilon in CASES:
        data, noise = f"task.name={task}", f"node.privacy.epsilon={epsilon}"
        rows.append(
            {
                "task": Path(task).name,
                "nodes": nodes,
                "epsilon": epsilon,
                "one place": run(data, noise, "nodes=1", "node.privacy.members=1"),
                "without noise": run(data, "nodes=1", "node.privacy={}", "expect={}"),
                "swarm": run(data, noise, f"nodes={nodes}"),
            }
        )
    return rows


if __name__ == "__main__":
    run_parts(__doc__, [accuracy], packages=("numpy",))
