"""What differential privacy costs in accuracy, with whole nodes in the simulator.

accuracy   the defaults on three data sets, against all data in one trusted place; 3 seeds
together   nodes that finish together, against each spending to its own end; 5 seeds
"""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean, stdev
from typing import Any
from unittest.mock import patch

from _report import progress, run_parts

from p2pfl.node.peers.rpc import Rpc
from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

WAVELETS = Path(__file__).parents[1] / "examples" / "private_images.py"


def one_run(changes: tuple[str, ...], is_together: bool, seed: int) -> float:
    scenario = load("private-20", [*changes, f"seed={seed}", "measure.samples=10"], allow_code=True)
    with patch.object(Rpc, "claims", Rpc.claims if is_together else lambda _: []):
        return figures(simulate(scenario))["mean_accuracy"]


def runs(seeds: int, *changes: str, is_together: bool = True) -> list[float]:
    progress(" ".join(changes))
    with ProcessPoolExecutor(2) as pool:
        return list(pool.map(partial(one_run, changes, is_together), range(seeds)))


def accuracy() -> list[dict[str, Any]]:
    rows = []
    for task, nodes, epsilon in (
        ("digits-linear", 20, 3),
        ("digits-linear", 20, 8),
        ("digits-linear", 5, 3),
        ("mnist5k-linear", 10, 3),
        (WAVELETS, 10, 3),
        ("breast-cancer", 5, 3),
    ):
        common = f"task.name={task}", f"node.privacy.epsilon={epsilon}"
        swarm = runs(3, *common, f"nodes={nodes}")
        place = fmean(runs(3, *common, "nodes=1", "node.privacy.members=1"))
        row = {"task": Path(task).name, "nodes": nodes, "epsilon": epsilon}
        rows.append(row | {"swarm": fmean(swarm), "sd": stdev(swarm), "one place": place})
    return rows


def together() -> list[dict[str, Any]]:
    rows = []
    for name, churn in {
        "30 % away": '{mode = "on-off", offline = 0.3, session_s = 10}',
        "4 come a third late": '{absent = ["n17-n20"], events = [{at = 12, start = 4}]}',
    }.items():
        changes = "task.partition=dirichlet:0.1", "duration.seconds=80", f"churn={churn}"
        for rule in ("together", "each to its end"):
            found = runs(5, *changes, is_together=rule == "together")
            rows.append({"nodes": name, "rule": rule, "accuracy": fmean(found), "sd": stdev(found)})
    return rows


if __name__ == "__main__":
    run_parts(__doc__, (accuracy, together), packages=("numpy",))
