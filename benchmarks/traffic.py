"""What compression saves and costs, and whether a slow link holds the other nodes up.

    python benchmarks/traffic.py [codecs] [slow] [--json]

Eight simulated nodes train a perceptron of 101,770 weights on MNIST-5k, split by Dirichlet 0.5, for
ten seconds. Figures are means over two seeds that were not used for tuning.

codecs   bytes and accuracy with each codec, before and after the last mixing of whole models
slow     the seconds until seven nodes reach 0.90, with and without an eighth at 1 Mbit/s
"""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy as np
from _report import progress, run_parts

from p2pfl.scenario.checks import figures, mean_accuracy
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.trace import Trace

SEEDS = range(8300, 8302)
SWARM = (
    "task.name=mnist5k",
    "task.partition=dirichlet:0.5",
    "nodes=8",
    "duration={seconds=10}",
    "measure.samples=50",
)
CODECS = {
    "float32": ["gossip.codec=float32"],
    "int8": ["gossip.codec=int8"],
    "near": ["gossip.codec=near"],
    "near, a quarter of the model": ["gossip.codec=near", "gossip.part=0.25"],
}
SLOW_LINK = 'network.nodes=[{who=["n8"], up_bytes_per_s=125e3, down_bytes_per_s=125e3}]'
LEVEL = 0.9


def runs(*changes: str) -> list[Trace]:
    progress(" ".join(changes))
    return [simulate(load("clean-20", [*SWARM, *changes], seed)) for seed in SEEDS]


def codecs() -> list[dict[str, Any]]:
    rows = []
    for name, changes in CODECS.items():
        found = [figures(trace) for trace in runs(*changes)]
        mixed = [one["final_accuracy"] for one in found]
        rows.append(
            {
                "codec": name,
                "kB/s a node": fmean(one["bytes_per_node_per_s"] for one in found) / 1000,
                "accuracy": fmean(one["mean_accuracy"] for one in found),
                "after the last mixing": None if None in mixed else fmean(mixed),
            }
        )
    return rows


def seconds_to_level(trace: Trace) -> float:
    """When the mean accuracy of the first seven nodes reached `LEVEL`; NaN if it never did."""
    seven = mean_accuracy(replace(trace, accuracy=trace.accuracy[:, :7]))
    return float(np.append(trace.times[seven >= LEVEL], np.nan)[0])


def slow() -> list[dict[str, Any]]:
    without, with_it = (
        runs(change, "gossip.last_mix_s=0") for change in ('churn.absent=["n8"]', SLOW_LINK)
    )
    return [
        {
            "seed": str(seed),
            "s without it": seconds_to_level(seven),
            "s with it": seconds_to_level(eight),
            "the seven at the end": float(eight.accuracy[-1, :7].mean()),
            "the eighth": float(eight.accuracy[-1, 7]),
        }
        for seed, seven, eight in zip(SEEDS, without, with_it, strict=True)
    ]


if __name__ == "__main__":
    run_parts(__doc__, (codecs, slow), packages=("numpy", "torch"))
