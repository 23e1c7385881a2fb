"""How fast the simulator is, against a plain loop over as many torch modules.

    python benchmarks/simulator.py            100 and 1,000 nodes
    python benchmarks/simulator.py 3000       these sizes
    python benchmarks/simulator.py --ring     how the cost of a ring grows with its size
    python benchmarks/simulator.py --scale    the CPU time of 300 nodes over that of 30

Each size runs the first cycles of the scenario `thousand` in a process of its own; the nodes' start
is included. The reference is what a researcher writes first: for each model in turn, forward,
backward and step. It exchanges nothing. `ratio` is the simulator's CPU time for a step, with all
its exchanges, probes and events, over that of the reference.

The ring only averages four values, so that no training hides the cost of finding neighbours. Its
memory is what the run adds to the process, and its ratios are to the first size.

`--scale` plays the first three seconds of `digits-numpy`, without the time of imports: with the
defaults, on a ring, and with the manual's keys for large swarms. Each node draws its samples, since
the digits are too few to be split among hundreds. Equal hashes show that a change to the code has
left the events as they were.
"""

from __future__ import annotations

import argparse
import multiprocessing
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
from _shared.report import finish, progress, table
from torch import nn

from p2pfl import Scenario
from p2pfl.learning.task import BUILT_IN
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

CYCLES = 12
REFERENCE_STEPS = 10
RING_S = 40
SCALE_S = 3
LARGE_SWARM: dict[str, Any] = {
    "node": {"limits": {"max_peers": 8}},
    "network": {"sees": 4},
    "lean": True,
}
SCALE_CASES = {"defaults": {}, "ring": {"topology": "ring"}, "large swarm": LARGE_SWARM}


def plain_step_s(nodes: int) -> float:
    """Return the CPU seconds of a step in a loop over so many modules."""
    task = BUILT_IN["digits"]
    x, y = (torch.tensor(part) for part in task.train_data())
    modules = [task.model() for _ in range(nodes)]
    optimizers = [torch.optim.SGD(module.parameters(), lr=task.rate) for module in modules]
    batches = torch.randint(len(y), (nodes, REFERENCE_STEPS, task.batch_size))
    began = time.process_time()
    for module, optimizer, own in zip(modules, optimizers, batches, strict=True):
        for rows in own:
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(x[rows]), y[rows]).backward()
            optimizer.step()
    return (time.process_time() - began) / (nodes * REFERENCE_STEPS)


def peak_mb() -> float:
    """The most memory this process had; a parent's does not count, as it would in getrusage."""
    status = Path("/proc/self/status").read_text(encoding="ascii")
    return float(next(li.split()[1] for li in status.splitlines() if "VmHWM" in li)) / 1024


def measure(nodes: int) -> dict[str, float]:
    """Simulate a swarm of this size, and then run the reference."""
    torch.set_num_threads(1)  # faster for the reference too: the matrices are small
    scenario = load(
        "thousand", [f"nodes={nodes}", f"duration.cycles={CYCLES}", "measure.samples=6"]
    )
    began = time.process_time()
    trace = simulate(scenario)
    cpu_s, memory_mb = time.process_time() - began, peak_mb()
    return {
        "nodes": nodes,
        "ms a node and cycle": 1000 * cpu_s / float(trace.cycles[-1].sum()),
        "peak MB": memory_mb,
        "ratio": cpu_s / trace.steps / plain_step_s(nodes),
    }


def measure_ring(nodes: int) -> dict[str, float]:
    """Simulate a ring of this size, and count its links."""
    scenario = Scenario(
        nodes=nodes,
        topology="ring",
        task={"name": "averaging", "size": 4},
        compute={"step_s": 1},
        duration={"seconds": RING_S},
        measure={"samples": RING_S},
        **LARGE_SWARM,
    )
    began, before_mb = time.process_time(), peak_mb()
    trace = simulate(scenario)
    cpu_s, memory_mb = time.process_time() - began, peak_mb() - before_mb
    on_ring = sum(b - a in (1, nodes - 1) for a, b in trace.links)
    return {
        "nodes": nodes,
        "links on the ring": on_ring,
        "off it": len(trace.links) - on_ring,
        "messages in 1 s": int(trace.messages[1].sum()),
        "CPU s": cpu_s,
        "MB": memory_mb,
    }


def measure_scale(nodes: int, case: str) -> dict[str, Any]:
    """Simulate the first seconds of a swarm, after a tiny one that pays for the imports."""
    keys = {"task": {"name": "digits-numpy", "partition": "drawn:0.3"}, **SCALE_CASES[case]}
    simulate(Scenario(nodes=3, duration={"seconds": 1}, **keys))
    scenario = Scenario(nodes=nodes, duration={"seconds": SCALE_S}, **keys)
    began, before_mb = time.process_time(), peak_mb()
    trace = simulate(scenario)
    return {
        "case": case,
        "nodes": nodes,
        "event hash": trace.event_hash[:12],
        "messages a node": float(trace.messages[-1].sum()) / nodes,
        "CPU s": time.process_time() - began,
        "MB": peak_mb() - before_mb,
    }


def each_size(sizes: list[int], run: Callable[..., Any], *arguments: str) -> list[dict[str, Any]]:
    """Measure each size in a process of its own."""
    rows = []
    for nodes in sizes:
        progress(" ".join([f"{nodes:,} nodes", *arguments]))
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            rows.append(pool.submit(run, nodes, *arguments).result())
    return rows


def with_ratios(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Add each row's CPU time and memory over those of the first."""
    ratios = {"CPU ratio": "CPU s", "memory ratio": "MB"}
    return [row | {name: row[key] / rows[0][key] for name, key in ratios.items()} for row in rows]


def main() -> None:
    """Print a table, and with `--json` one JSON object as the last line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("sizes", nargs="*", type=int, metavar="NODES")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    kind = parser.add_mutually_exclusive_group()
    kind.add_argument("--ring", action="store_true", help="measure a ring")
    kind.add_argument("--scale", action="store_true", help="compare 300 nodes with 30")
    options = parser.parse_args()
    sizes = options.sizes or ([30, 300] if options.scale else [100, 1000])
    if options.scale:
        cases = (each_size(sizes, measure_scale, case) for case in SCALE_CASES)
        rows = [row for case in cases for row in with_ratios(case)]
    elif options.ring:
        rows = with_ratios(each_size(sizes, measure_ring))
    else:
        rows = each_size(sizes, measure)
    print(table(rows))
    finish({"sizes": rows}, as_json=options.json, packages=("numpy", "torch"))


if __name__ == "__main__":
    main()
