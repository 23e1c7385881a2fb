"""How fast the simulator is, against a plain loop over as many torch modules.

    python benchmarks/simulator.py            100 and 1,000 nodes
    python benchmarks/simulator.py 3000       these sizes
    python benchmarks/simulator.py --ring     how the cost of a ring grows with its size

Each size runs the first cycles of the scenario `thousand` in a process of its own; the nodes' start
is included. The reference is what a researcher writes first: for each model in turn, forward,
backward and step. It exchanges nothing. `ratio` is the simulator's CPU time for a step, with all
its exchanges, probes and events, over that of the reference.

The ring only averages four values, so that no training hides the cost of finding neighbours. Its
memory is what the run adds to the process, and its ratios are to the first size.
"""

from __future__ import annotations

import argparse
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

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
        node={"limits": {"max_peers": 8}},
        network={"sees": 4},
        lean=True,
        task={"name": "averaging", "size": 4},
        compute={"step_s": 1},
        duration={"seconds": RING_S},
        measure={"samples": RING_S},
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


def main() -> None:
    """Print a table, and with `--json` one JSON object as the last line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("sizes", nargs="*", type=int, default=[100, 1000], metavar="NODES")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    parser.add_argument("--ring", action="store_true", help="measure a ring")
    options = parser.parse_args()
    rows = []
    for nodes in options.sizes:
        progress(f"{nodes:,} nodes")
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            rows.append(pool.submit(measure_ring if options.ring else measure, nodes).result())
        if options.ring:
            for ratio, key in (("CPU ratio", "CPU s"), ("memory ratio", "MB")):
                rows[-1][ratio] = rows[-1][key] / rows[0][key]
    print(table(rows))
    finish({"sizes": rows}, as_json=options.json, packages=("numpy", "torch"))


if __name__ == "__main__":
    main()
