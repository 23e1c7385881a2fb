"""Staleness-aware against plain averaging (`gossip.staleness_exponent = 0`), in percent.

    python benchmarks/staleness.py             both parts, about 6 minutes
    python benchmarks/staleness.py absence     nodes return with an old model
    python benchmarks/staleness.py latency     round trips take several cycles

Both rules run with the same five seeds, which were not used for tuning. Every figure is the mean
over the seeds, followed by the lowest and the highest. `gain` is staleness-aware less plain.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
from _report import progress, run_parts, spread

from p2pfl.scenario.checks import mean_accuracy
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.trace import Trace

SEEDS = range(8100, 8105)
RETURN_S = 9.5
ABSENT = 3
"""The first three nodes of `stale-sleep` and `stale-restart` are away until `RETURN_S`."""
SHORT_S, LONG_S = 14, 60

Figure = Callable[[Trace], float]


def accuracy(trace: Trace, until_s: float) -> float:
    """The nodes' mean accuracy over the last tenth of the time until `until_s`."""
    window = (trace.times >= 0.9 * until_s) & (trace.times <= until_s)
    return 100 * float(mean_accuracy(trace)[window].mean())


def lowest_after_return(trace: Trace) -> float:
    """The lowest mean accuracy of the nodes that stayed, once the others are back."""
    stayed = trace.accuracy[trace.times >= RETURN_S, ABSENT:]
    return 100 * float(stayed.mean(axis=1).min())


def compare(name: str, settings: list[str], figures: Mapping[str, Figure]) -> list[dict[str, Any]]:
    """Run a scenario under both rules, and return a row for each figure."""
    title = " ".join([name, *settings[:1]])
    progress(title)
    plain, aware = (
        [simulate(load(name, [*settings, *rule], seed)) for seed in SEEDS]
        for rule in (["gossip.staleness_exponent=0"], [])
    )
    rows = []
    for label, figure in figures.items():
        before, after = (np.array([figure(trace) for trace in runs]) for runs in (plain, aware))
        found = {"plain": spread(before), "aware": spread(after), "gain": spread(after - before)}
        rows.append({"scenario": title, "accuracy": label, **found})
    return rows


def absence() -> list[dict[str, Any]]:
    """Sleep, and a restart from an old checkpoint."""
    figures = {
        "lowest after the return": lowest_after_return,
        "at the end": partial(accuracy, until_s=SHORT_S),
    }
    return [row for name in ("stale-sleep", "stale-restart") for row in compare(name, [], figures)]


def latency() -> list[dict[str, Any]]:
    """Round trips of 3 and 10 cycles on all links, and distant nodes with data of their own."""
    long_run = [f"duration.seconds={LONG_S}", f"measure.samples={2 * LONG_S}"]
    figures = {f"after {end} s": partial(accuracy, until_s=end) for end in (SHORT_S, LONG_S)}
    return [
        *compare("stale-round-trips", ["network.latency_s=0.15", *long_run], figures),
        *compare("stale-round-trips", ["network.latency_s=0.5", *long_run], figures),
        *compare("stale-distant", long_run, figures),
    ]


if __name__ == "__main__":
    run_parts(__doc__, [absence, latency], ["numpy"])
