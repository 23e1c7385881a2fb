"""Ten node processes against a plain D-PSGD loop: the time to an accuracy of 0.90.

python benchmarks/small_model.py                   the loop, and nodes with `float32` and `auto`
python benchmarks/small_model.py loop auto --seed 1

MLP 784-128-10 on MNIST-5k, split by Dirichlet 0.5; SGD 0.1, batches of 32. The loop (Lian et al.,
arXiv:1705.09056) runs on one core: each model takes a step, then averages with its two neighbours
on a ring. Time begins when the data are loaded; the accuracy is the mean of the ten models'.
Wall time counts only on an idle machine. `cpu_s` is the sum over all processes. Figures are
medians over seeds, with which the runs take turns.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import numpy as np
import torch
from _nodes import free_port
from _report import finish, progress, table
from torch import nn

import p2pfl
from p2pfl.learning.datasets import mnist5k
from p2pfl.learning.partition import parse_partition, shards
from p2pfl.learning.task.built_in_tasks import BUILT_IN

NODES = 10
PARTITION = "dirichlet:0.5"
TARGET = 0.90
LEARNING_RATE = 0.1
BATCH = 32
STEPS = 600
"""Of each model; a run that has not reached the target by then has no time."""
SAMPLE_STEPS = 20
SAMPLE_S = 0.25
TASK = f"""
from p2pfl.learning.task.built_in_tasks import BUILT_IN

model = BUILT_IN["mnist5k"].model
train_data = BUILT_IN["mnist5k"].train_data
test_data = BUILT_IN["mnist5k"].test_data
learning_rate = {LEARNING_RATE}
batch_size = {BATCH}
"""
RUNS = ("loop", "float32", "auto")

FORK = multiprocessing.get_context("fork")
READY = FORK.Barrier(NODES, timeout=300)


class Sample(NamedTuple):
    """One model at one moment."""

    wall_s: float
    cpu_s: float
    steps: int
    sent_bytes: int
    weights: Sequence[Any]


def plain_loop(seed: int) -> list[list[Sample]]:
    x, y = (torch.tensor(array) for array in mnist5k().train)
    parts = shards(y.numpy(), NODES, parse_partition(PARTITION), seed)
    rng = np.random.default_rng(seed)
    models = []
    for _ in parts:
        torch.manual_seed(seed)
        models.append(BUILT_IN["mnist5k"].model())
    optimizers = [torch.optim.SGD(model.parameters(), LEARNING_RATE) for model in models]
    ring = (torch.eye(NODES) + torch.eye(NODES).roll(1, 0) + torch.eye(NODES).roll(-1, 0)) / 3
    samples: list[list[Sample]] = [[] for _ in models]
    began = time.monotonic()
    began_cpu = time.process_time()
    for step in range(1, STEPS + 1):
        for model, optimizer, part in zip(models, optimizers, parts, strict=True):
            batch = rng.choice(part, BATCH)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
        with torch.no_grad():
            for same in zip(*(model.parameters() for model in models), strict=True):
                mixed = torch.tensordot(ring, torch.stack(same), 1)
                for parameter, values in zip(same, mixed, strict=True):
                    parameter.copy_(values)
        if step % SAMPLE_STEPS == 0:
            wall_s = time.monotonic() - began
            cpu_s = (time.process_time() - began_cpu) / NODES
            for own, model in zip(samples, models, strict=True):
                weights = [parameter.detach().numpy().copy() for parameter in model.parameters()]
                own.append(Sample(wall_s, cpu_s, step, 0, weights))
    return samples


async def watch_node(at: int, ports: list[int], folder: Path, **options: Any) -> list[Sample]:
    peers = [f"127.0.0.1:{port}" for port in ports if port != ports[at]]
    place = {"bind": "127.0.0.1", "port": ports[at], "peers": peers, "mdns": False}
    data = {"task": str(folder / "task.py"), "shard": f"{at + 1}/{NODES}", "partition": PARTITION}
    samples: list[Sample] = []
    READY.wait()
    began = time.monotonic()
    began_cpu = time.process_time()
    async with p2pfl.start_node(
        folder.name, state_dir=folder / str(at), name=f"n{at}", **place, **data, **options
    ) as running:
        node = running.node
        while node.state.own_steps < STEPS:
            await asyncio.sleep(SAMPLE_S - (time.monotonic() - began) % SAMPLE_S)
            samples.append(
                Sample(
                    time.monotonic() - began,
                    time.process_time() - began_cpu,
                    node.state.own_steps,
                    node.transport.traffic.bytes_out,
                    list(running.weights().values()),
                )
            )
    return samples


def run_node(at: int, ports: list[int], folder: Path, codec: str, seed: int) -> list[Sample]:
    return asyncio.run(
        watch_node(at, ports, folder, codec=codec, seed=NODES * seed + at, data_seed=seed)
    )


def swarm(codec: str, seed: int) -> list[list[Sample]]:
    import p2pfl.build
    import p2pfl.learning.pytorch.learner  # noqa: F401 (the loop's imports are not timed either)

    ports = [free_port() for _ in range(NODES)]
    with (
        tempfile.TemporaryDirectory(prefix="small-model-") as folder,
        ProcessPoolExecutor(NODES, FORK) as pool,
    ):
        Path(folder, "task.py").write_text(TASK, encoding="utf-8")
        jobs = [pool.submit(run_node, at, ports, Path(folder), codec, seed) for at in range(NODES)]
        return [job.result() for job in jobs]


def accuracy(weights: Sequence[Any]) -> float:
    x, y = mnist5k().test
    first, first_bias, second, second_bias = weights
    outputs = np.maximum(x @ first.T + first_bias, 0) @ second.T + second_bias
    return float((outputs.argmax(1) == y).mean())


def at_target(samples: list[list[Sample]]) -> dict[str, Any]:
    """The figures at the first moment with the target's accuracy, or at the end."""
    moments = [sample.wall_s for sample in max(samples, key=len)]
    for wall_s in moments:
        now = [min(own, key=lambda sample: abs(sample.wall_s - wall_s)) for own in samples]
        is_near = wall_s == moments[-1] or accuracy(now[0].weights) > TARGET - 0.03
        if is_near and (mean := fmean(accuracy(sample.weights) for sample in now)) >= TARGET:
            break
    return {
        "accuracy": mean,
        "wall_s": wall_s,
        "cpu_s": sum(sample.cpu_s for sample in now),
        "steps": round(fmean(sample.steps for sample in now)),
        "MB": sum(sample.sent_bytes for sample in now) / 1e6,
    }


def medians(runs: list[dict[str, Any]]) -> dict[str, Any]:
    times = [run["wall_s"] for run in runs]
    figures = {name: median(run[name] for run in runs) for name in runs[0]}
    return {**figures, "fastest_s": min(times), "slowest_s": max(times)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("runs", nargs="*", metavar="RUN", help="loop, or the nodes' codec")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    torch.set_num_threads(1)
    mnist5k()
    logging.getLogger("p2pfl").setLevel(logging.ERROR)  # nodes miss the peers that have ended
    results: dict[str, list[dict[str, Any]]] = {run: [] for run in options.runs or RUNS}
    for seed in range(options.seed, options.seed + options.repeats):
        for run, found in results.items():
            progress(f"{run}, seed {seed}")
            found.append(at_target(plain_loop(seed) if run == "loop" else swarm(run, seed)))
    rows = [{"run": run, **medians(found)} for run, found in results.items()]
    for loop in [row for row in rows if row["run"] == "loop"]:
        for row in rows:
            row["wall / loop"] = row["wall_s"] / loop["wall_s"]
            row["cpu / loop"] = row["cpu_s"] / loop["cpu_s"]
    print(table(rows))
    finish({"runs": rows}, as_json=options.json, packages=("torch",))


if __name__ == "__main__":
    main()
