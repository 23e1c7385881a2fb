"""The update rule on skewed data, beside averaging without it, FedAvg and pooling.

    python benchmarks/optimizer.py [--json]

Five nodes hold two classes of digits each, and train a perceptron with 32 hidden units for 150
cycles of 20 steps, batch 16; AdamW at 0.001, SGD at 0.1. Figures are percentages, means over three
seeds that were not used for tuning. `no stages` is `train.momentum = 0`.
"""

from __future__ import annotations

from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from _report import progress, run_parts

from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.baseline import with_baselines
from p2pfl.scenario.sim_engine.stage_sim import simulate

SEEDS = range(8200, 8203)
SCENARIO = """
nodes = 5
task = {{ name = "{task}", partition = "classes:2" }}
duration.seconds = 15
node = {{ checkpoint_every_s = 1, train.evaluate_every_s = 100 }}
measure.samples = 25
"""
TASK = """
from optimizer_task import AdamW
from p2pfl.learning import datasets
from p2pfl.learning.numpy_learner import MLP

batch_size = 16
train_data = lambda: datasets.digits().train
test_data = lambda: datasets.digits().test
model = lambda: MLP(64, 32, 10)
"""
OPTIMIZERS = {"adamw": "learner = AdamW", "sgd": "learning_rate = 0.1"}
CASES = {
    "AdamW": ("adamw", []),
    "30 % churn": ("adamw", ["churn={mode='on-off', offline=0.3, session_s=2}"]),
    "SGD": ("sgd", []),
    "IID": ("adamw", ["task.partition=iid"]),
}
NO_STAGES = ["train.momentum=0"]
BASELINES = ["measure.pooled=true", "measure.fedavg=true"]


def percent(runs: list[dict[str, float | None]], name: str) -> float:
    """A figure's mean over the seeds."""
    return 100 * fmean(run[name] or 0.0 for run in runs)


def run(path: Path, changes: list[str], seed: int) -> dict[str, float | None]:
    """The figures of one run."""
    return figures(with_baselines(simulate(load(str(path), changes, seed, allow_code=True))))


def digits() -> list[dict[str, Any]]:
    """One row for each case."""
    found = []
    with TemporaryDirectory() as folder:
        for case, (optimizer, changes) in CASES.items():
            progress(case)
            task = Path(folder, f"digits_{optimizer}.py")
            task.write_text(TASK + OPTIMIZERS[optimizer])
            path = Path(folder, "skewed.toml")
            path.write_text(SCENARIO.format(task=task.name))
            old = [run(path, changes + NO_STAGES, seed) for seed in SEEDS]
            new = [run(path, changes + BASELINES, seed) for seed in SEEDS]
            traffic = "bytes_per_node_per_s"
            found.append(
                {
                    "case": case,
                    "no stages": percent(old, "mean_accuracy"),
                    "default": percent(new, "mean_accuracy"),
                    "worst seed": min(percent([one], "mean_accuracy") for one in new),
                    "FedAvg": percent(new, "fedavg_accuracy"),
                    "pooled": percent(new, "pooled_accuracy"),
                    "bytes / no stages": percent(new, traffic) / percent(old, traffic),
                }
            )
    return found


if __name__ == "__main__":
    run_parts(__doc__, [digits], ["numpy"])
