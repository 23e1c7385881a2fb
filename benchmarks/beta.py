"""What the lower beta with long round trips gains and costs, early and late in a long run.

    python benchmarks/beta.py [--json]         about 9 minutes

The nodes of `optimizer.py` train with SGD for 180 seconds, in cycles of 5 steps and 0.1 s. Each
case runs with the rule and without it, on three seeds that were not used for tuning. Figures are
the nodes' mean accuracy in percent, as the mean over the seeds with the lowest and the highest.
"""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
from _report import progress, run_parts, spread
from optimizer import OPTIMIZERS, SCENARIO, TASK

from p2pfl.core.update import delay
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

SEEDS = (7002, 7003, 7004)
LONG_RUN = (
    "duration.seconds=180",
    "measure.samples=90",
    "node.checkpoint_every_s=100",
    "train.steps_max=5",
)
SKEWED = "task.partition=dirichlet:0.1"
CASES = {
    "10 cycles, two classes each": ("nodes=10", "network.latency_s=0.5"),
    "10 cycles, Dirichlet 0.1": ("nodes=8", "network.latency_s=0.5", SKEWED),
    "20 cycles, Dirichlet 0.1": ("nodes=10", "network.latency_s=1", SKEWED),
}
WINDOWS_S = ((14, 30), (45, 60), (150, 180))


def scores(changes: tuple[str, ...], damping: float, seed: int) -> list[float]:
    """The accuracy of one run in each window."""
    with TemporaryDirectory() as folder, patch.object(delay, "DAMPING", damping):
        Path(folder, "digits_sgd.py").write_text(TASK + OPTIMIZERS["sgd"])
        path = Path(folder, "sgd.toml")
        path.write_text(SCENARIO.format(task="digits_sgd.py"))
        trace = simulate(load(str(path), [*LONG_RUN, *changes], seed, allow_code=True))
    accuracy, times = 100 * np.nanmean(trace.accuracy, axis=1), trace.times
    return [float(accuracy[(times > start) & (times <= end)].mean()) for start, end in WINDOWS_S]


def round_trips() -> list[dict[str, Any]]:
    rows = []
    for case, changes in CASES.items():
        progress(case)
        on, off = (
            np.transpose([scores(changes, damping, seed) for seed in SEEDS])
            for damping in (delay.DAMPING, 0.0)
        )
        for (start, end), kept, dropped in zip(WINDOWS_S, on, off, strict=True):
            found = {"with": spread(kept), "without": spread(dropped)}
            gain = {"gain": spread(kept - dropped)}
            rows.append({"round trips": case, "seconds": f"{start} to {end}", **found, **gain})
    return rows


if __name__ == "__main__":
    run_parts(__doc__, [round_trips], ["numpy"])
