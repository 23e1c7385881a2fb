"""Staleness-aware against plain averaging (`gossip.staleness_exponent = 0`), in percent.

    python benchmarks/staleness.py             both parts
    python benchmarks/staleness.py absence     nodes return with an old model
    python benchmarks/staleness.py latency     round trips take several cycles

The dip is how far the mean accuracy of the nodes that stayed falls when the others return. Figures
are means over three seeds that were not used for tuning.
"""

from __future__ import annotations

from statistics import fmean
from typing import Any

import numpy as np
from _report import run_parts

from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.trace import Trace

SEEDS = (20, 21, 22)
RULES = {"plain": ["gossip.staleness_exponent=0"], "aware": []}
RETURN_S = 9.5
ABSENT = 3


def dip(trace: Trace) -> float:
    """From the last second before the return to the lowest sample after it."""
    stayed = trace.accuracy[:, ABSENT:].mean(axis=1)
    before = stayed[(trace.times >= RETURN_S - 1) & (trace.times < RETURN_S)].mean()
    return 100 * float(before - np.min(stayed[trace.times >= RETURN_S]))


def row(name: str, *settings: str, has_dip: bool = False) -> dict[str, Any]:
    """One scenario under both rules."""
    found: dict[str, Any] = {"scenario": " ".join([name, *settings])}
    for rule, changes in RULES.items():
        traces = [simulate(load(name, [*settings, *changes], seed)) for seed in SEEDS]
        accuracies = [100 * (figures(trace)["mean_accuracy"] or 0.0) for trace in traces]
        found[rule] = fmean(accuracies)
        found[f"{rule}, worst seed"] = min(accuracies)
        if has_dip:
            found[f"{rule}, dip"] = fmean(map(dip, traces))
    return found


def absence() -> list[dict[str, Any]]:
    """Sleep, and a restart from an old checkpoint."""
    return [row(name, has_dip=True) for name in ("stale-sleep", "stale-restart")]


def latency() -> list[dict[str, Any]]:
    """Round trips of 3, 6 and 10 cycles on all links, and distant nodes with data of their own."""
    return [
        row("stale-round-trips"),
        row("stale-round-trips", "network.latency_s=0.3"),
        row("stale-round-trips", "network.latency_s=0.5"),
        row("stale-distant"),
    ]


if __name__ == "__main__":
    run_parts(__doc__, [absence, latency], ["numpy"])
