"""Accuracy with AdamW and SGD on skewed data, beside release 0.2's algorithm, FedAvg and pooling.

    python benchmarks/optimizer.py            both data sets
    python benchmarks/optimizer.py digits     only this one

Five nodes hold two classes each and train a perceptron with 32 hidden units for 150 cycles of 20
steps, batch 16; AdamW at 0.001, SGD at 0.1. Figures are percentages, means over three seeds that
were not used for tuning. `0.2` switches shared moments and drift correction off, momentum at 0.9.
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

SEEDS = (20, 21, 22)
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
train_data = lambda: datasets.{data}().train
test_data = lambda: datasets.{data}().test
model = lambda: MLP({inputs}, 32, 10)
"""
OPTIMIZERS = {"adamw": "learner = AdamW", "sgd": "learning_rate = 0.1"}
CASES = {
    "AdamW": ("adamw", []),
    "30 % churn": ("adamw", ["churn={mode='on-off', offline=0.3, session_s=2}"]),
    "two nodes 10x slower": ("adamw", ["compute={distribution='factors', factors=[1, 10]}"]),
    "SGD": ("sgd", []),
    "IID": ("adamw", ["task.partition=iid"]),
}
RELEASE_0_2 = ["train.share_moments=false", "train.drift_correction=false", "train.momentum=0.9"]
BASELINES = ["measure.pooled=true", "measure.fedavg=true"]


def percent(runs: list[dict[str, float | None]], name: str) -> float:
    """A figure's mean over the seeds."""
    return 100 * fmean(run[name] or 0.0 for run in runs)


def run(path: Path, changes: list[str], seed: int) -> dict[str, float | None]:
    """The figures of one run."""
    return figures(with_baselines(simulate(load(str(path), changes, seed, allow_code=True))))


def rows(data: str, inputs: int) -> list[dict[str, Any]]:
    """One row for each case."""
    found = []
    with TemporaryDirectory() as folder:
        for case, (optimizer, changes) in CASES.items():
            progress(case)
            task = Path(folder, f"{data}_{optimizer}.py")
            task.write_text(TASK.format(data=data, inputs=inputs) + OPTIMIZERS[optimizer])
            path = Path(folder, "skewed.toml")
            path.write_text(SCENARIO.format(task=task.name))
            old = [run(path, changes + RELEASE_0_2, seed) for seed in SEEDS]
            new = [run(path, changes + BASELINES, seed) for seed in SEEDS]
            traffic = "bytes_per_node_per_s"
            found.append(
                {
                    "case": case,
                    "0.2": percent(old, "mean_accuracy"),
                    "default": percent(new, "mean_accuracy"),
                    "worst seed": min(percent([one], "mean_accuracy") for one in new),
                    "FedAvg": percent(new, "fedavg_accuracy"),
                    "pooled": percent(new, "pooled_accuracy"),
                    "bytes / 0.2": percent(new, traffic) / percent(old, traffic),
                }
            )
    return found


def digits() -> list[dict[str, Any]]:
    """8 x 8 pixels."""
    return rows("digits", 64)


def mnist5k() -> list[dict[str, Any]]:
    """28 x 28 pixels."""
    return rows("mnist5k", 784)


if __name__ == "__main__":
    run_parts(__doc__, [digits, mnist5k], ["numpy"])
