"""Ten node processes against D-PSGD and FedAvg in one process: the cost of an accuracy of 0.90.

    python benchmarks/small_model.py --mnist DIR        DIR has MNIST's four unpacked IDX files
    python benchmarks/small_model.py dpsgd auto         on MNIST-5k, which needs no files

dpsgd       D-PSGD (Lian et al., arXiv:1705.09056): average with four neighbours after each epoch
fedavg      synchronous FedAvg (McMahan et al., arXiv:1602.05629): all ten, one epoch a round
auto, ...   nodes with this codec

The model is an MLP 784-128-10, trained by SGD at 0.1 in batches of 32. The images, 10,000 of
MNIST or the 4,000 of MNIST-5k, are split by Dirichlet 0.5. The accuracy is the mean of the ten
models that users get.

`cpu` is the CPU time of all, with the nodes' start but without imports, in plain steps of
a loop that runs on the same core at the same time (`_shared/own_core.py`). `MB` is what all have sent, or
would have as float32. Figures are means over seeds, with which the runs take turns.

`a step` is `cpu` divided by all steps taken. Look at it too when you compare two versions: the
steps that are needed depend on the data, and fewer steps can hide dearer ones.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import importlib
import logging
import math
import mmap
import multiprocessing
import socket
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
from _shared.own_core import ParentsClock, one_core
from _shared.report import finish, progress, table
from numpy.typing import NDArray
from torch import Tensor, nn

import p2pfl

NODES = 10
ALPHA = 0.5
TARGET = 0.90
LEARNING_RATE = 0.1
BATCH = 32
IMAGES = 10_000
TEST_ROWS = 1000
"""On which each node evaluates itself."""
NODE_STEPS, REFERENCE_STEPS = 500, 1500
"""A run that has not reached the target after so many steps of a model shows its last figures."""
SAMPLE_S = 0.05
REFERENCES = ("dpsgd", "fedavg")
TASK = """
import numpy as np
from torch import nn

learning_rate, batch_size = {rate}, {batch}
model = lambda: nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))
train_data = lambda: (np.load("{folder}/x{at}.npy"), np.load("{folder}/y{at}.npy"))
test_data = lambda: (np.load("{folder}/x.npy"), np.load("{folder}/y.npy"))
"""

FORK = multiprocessing.get_context("fork")
STEPS_LEFT = FORK.RawArray("i", NODES)

Images = tuple[NDArray[np.float32], NDArray[np.int64]]


class Sample(NamedTuple):
    """One model at one moment."""

    at_s: float
    cpu_s: float
    steps: int
    sent_bytes: int
    weights: Sequence[Any]


class Cost(NamedTuple):
    """Of all ten models so far; `steps` is their mean."""

    cpu: float
    steps: float
    MB: float


class Moment(NamedTuple):
    """All ten models at one moment; `stepping_s` is the CPU time of a reference's steps."""

    cost: Cost
    models: Sequence[Sequence[Any]]
    stepping_s: float = 0.0


# --- data ----------------------------------------------------------------------------------------


def read_mnist(folder: Path | None) -> tuple[Images, Images]:
    """Return the training and test images."""
    if folder is None:
        from p2pfl.learning.datasets import mnist5k

        return mnist5k().train, mnist5k().test

    def part(name: str, rows: Any) -> Images:
        pixels = np.fromfile(folder / f"{name}-images-idx3-ubyte", np.uint8, offset=16)
        labels = np.fromfile(folder / f"{name}-labels-idx1-ubyte", np.uint8, offset=8)
        return pixels.reshape(-1, 784)[rows] / np.float32(255), labels[rows].astype(np.int64)

    drawn = np.random.default_rng(0).permutation(60_000)[:IMAGES]
    return part("train", drawn), part("t10k", slice(None, None, 3))


def deal(train: Images, seed: int) -> list[Images]:
    """Split each class among the nodes."""
    (x, y), rng = train, np.random.default_rng(seed)
    parts = []
    for rows in (np.flatnonzero(y == label) for label in np.unique(y)):
        ends = rng.dirichlet([ALPHA] * NODES).cumsum()[:-1] * len(rows)
        parts.append(np.split(rows, ends.astype(int)))
    return [(x[rows], y[rows]) for rows in map(np.concatenate, zip(*parts, strict=True))]


def write_tasks(folder: Path, shards: list[Images], test: Images) -> None:
    """Give each node a task file and its own data."""
    rows = np.random.default_rng(0).permutation(len(test[1]))[:TEST_ROWS]
    for at, (x, y) in [*enumerate(shards), ("", (test[0][rows], test[1][rows]))]:
        np.save(folder / f"x{at}.npy", x)
        np.save(folder / f"y{at}.npy", y)
    for at in range(NODES):
        task = TASK.format(rate=LEARNING_RATE, batch=BATCH, folder=folder, at=at)
        (folder / f"task{at}.py").write_text(task, encoding="utf-8")


# --- references ----------------------------------------------------------------------------------


def mixing(run: str, sizes: list[int]) -> tuple[Tensor, int]:
    """Return a reference's mixing matrix, and the models that are sent in a round."""
    if run == "fedavg":
        return (torch.tensor(sizes) / sum(sizes)).expand(NODES, NODES), 2 * NODES
    shifts = 0, 1, -1, 3, -3
    matrix = torch.stack([torch.eye(NODES).roll(shift, 0) for shift in shifts]).mean(0)
    return matrix, (len(shifts) - 1) * NODES


def reference(run: str, shards: list[Images], seed: int, steps_max: float) -> Iterator[Moment]:
    """Train ten models in turn; the time in which the caller measures them is left out."""
    data = [(torch.tensor(x), torch.tensor(y)) for x, y in shards]
    models = []
    for _ in shards:
        torch.manual_seed(seed)
        models.append(nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10)))
    optimizers = [torch.optim.SGD(model.parameters(), LEARNING_RATE) for model in models]
    matrix, models_sent = mixing(run, [len(y) for _, y in shards])
    round_bytes = models_sent * sum(parameter.nbytes for parameter in models[0].parameters())
    cpu_s = stepping_s = 0.0
    steps = rounds = 0
    while steps < steps_max * NODES:
        began = time.process_time()
        for model, optimizer, (x, y) in zip(models, optimizers, data, strict=True):
            for rows in torch.randperm(len(y)).split(BATCH):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
                optimizer.step()
                steps += 1
        stepping_s += time.process_time() - began
        with torch.no_grad():
            for same in zip(*(model.parameters() for model in models), strict=True):
                mixed = torch.tensordot(matrix, torch.stack(same), 1)
                for parameter, values in zip(same, mixed, strict=True):
                    parameter.copy_(values)
        cpu_s += time.process_time() - began
        rounds += 1
        weights = [[one.detach().numpy() for one in model.parameters()] for model in models]
        cost = Cost(steps * cpu_s / stepping_s, steps / NODES, rounds * round_bytes / 1e6)
        yield Moment(cost, weights, stepping_s)


# --- nodes ---------------------------------------------------------------------------------------


def start(folder: Path, at: int, **options: Any) -> AbstractAsyncContextManager[Any]:
    """Start a node on loopback with the defaults."""
    task, state_dir = str(folder / f"task{at}.py"), folder / str(at)
    return p2pfl.start_node(
        folder.name, task=task, state_dir=state_dir, bind="127.0.0.1", mdns=False, **options
    )


def rehearse(folder: Path) -> list[str]:
    """Run a node for two cycles; return all modules that it has needed."""

    async def run() -> None:
        async with start(folder, 0, cycles=2) as running:
            await running.stopped()

    asyncio.run(run())
    return list(sys.modules)


def import_what_a_node_needs(shards: list[Images], test: Images) -> float:
    """Import lazy modules too, so that none is counted in a run; return the CPU seconds."""
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, FORK) as pool:
        write_tasks(Path(folder), shards, test)
        names = pool.submit(rehearse, Path(folder)).result()
    began = time.process_time()
    for name in sorted(names, key=lambda name: not name.startswith("p2pfl")):
        with suppress(ImportError):  # the task file, and modules that others create
            importlib.import_module(name)
    return time.process_time() - began


async def watch_node(folder: Path, at: int, clock: ParentsClock, **options: Any) -> list[Sample]:
    """Sample a node until all have taken their steps; sampling itself is not counted."""
    samples = []
    uncounted_s = time.process_time()
    async with start(folder, at, name=f"n{at}", **options) as running:
        node = running.node
        while max(STEPS_LEFT) > 0:  # one that left would spoil the accuracy of the others
            await asyncio.sleep(SAMPLE_S)
            began = time.thread_time()
            steps, sent = node.state.own_steps, node.transport.traffic.bytes_out
            STEPS_LEFT[at] = NODE_STEPS - steps
            cpu_s = time.process_time() - uncounted_s - clock.polling_s
            # apart from the heap, where it would make the node's own arrays fault in new pages
            copy = np.frombuffer(mmap.mmap(-1, node.state.x.nbytes), np.float32)
            copy[:] = node.result().weights
            weights = list(node.layout.views(copy).values())
            samples.append(Sample(time.monotonic(), cpu_s, steps, sent, weights))
            uncounted_s += time.thread_time() - began
    return samples


def run_node(folder: Path, at: int, ports: list[int], codec: str, seed: int) -> list[Sample]:
    """The process of one node."""
    peers = [f"127.0.0.1:{port}" for port in ports if port != ports[at]]
    options = {"port": ports[at], "peers": peers, "codec": codec, "seed": NODES * seed + at}
    try:
        return asyncio.run(watch_node(folder, at, ParentsClock(), **options))
    finally:
        STEPS_LEFT[at] = 0


def free_ports() -> list[int]:
    """Return a different port for each node."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(NODES)]
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def plain_step_s(rounds: list[Moment], seconds: float) -> float:
    """The mean CPU time of a step in the loop's first seconds; a machine's speed may change."""
    first, *later = rounds
    last = next((one for one in later if one.stepping_s - first.stepping_s >= seconds), later[-1])
    return (last.stepping_s - first.stepping_s) / (NODES * (last.cost.steps - first.cost.steps))


def swarm(codec: str, shards: list[Images], test: Images, seed: int) -> Iterator[Moment]:
    """Run ten nodes beside a reference loop, whose steps are the unit of their cost."""
    STEPS_LEFT[:] = [NODE_STEPS] * NODES
    loop = reference("dpsgd", shards, seed, math.inf)
    rounds = [next(loop)]
    gc.freeze()  # or a full collection that is due here would run, and copy pages, in every node
    with (
        one_core(),
        tempfile.TemporaryDirectory(prefix="small-model-") as folder,
        ProcessPoolExecutor(NODES, FORK) as pool,
    ):
        write_tasks(Path(folder), shards, test)
        ports = free_ports()
        jobs = [pool.submit(run_node, Path(folder), at, ports, codec, seed) for at in range(NODES)]
        while not all(job.done() for job in jobs):
            rounds.append(next(loop))
        samples = [job.result() for job in jobs]
    began_s = min(own[0].at_s for own in samples)
    for at_s in [sample.at_s for sample in max(samples, key=len)]:
        now = [min(own, key=lambda sample: abs(sample.at_s - at_s)) for own in samples]
        cpu = sum(sample.cpu_s for sample in now) / plain_step_s(rounds, at_s - began_s)
        sent = sum(sample.sent_bytes for sample in now) / 1e6
        cost = Cost(cpu, fmean(sample.steps for sample in now), sent)
        yield Moment(cost, [sample.weights for sample in now])


# --- figures -------------------------------------------------------------------------------------


def accuracy(weights: Sequence[Any], test: Images) -> float:
    """Evaluate one model."""
    first, first_bias, second, second_bias = weights
    outputs = np.maximum(test[0] @ first.T + first_bias, 0) @ second.T + second_bias
    return float((outputs.argmax(1) == test[1]).mean())


def at_target(run: Iterable[Moment], test: Images) -> dict[str, float]:
    """The cost of the target's accuracy, interpolated between two moments; or that of the end."""
    before = np.zeros(len(Cost._fields))
    reached = 0.0
    for cost, models, _ in run:
        mean = accuracy(models[0], test)
        if mean > TARGET - 0.03:
            mean = fmean(accuracy(model, test) for model in models)
        share = (TARGET - reached) / (mean - reached) if mean >= TARGET else 1.0
        before += share * (np.array(cost) - before)
        reached = min(mean, TARGET)
        if mean >= TARGET:
            break
    return {"accuracy": reached, **Cost(*before.tolist())._asdict()}


def summary(results: dict[str, list[dict[str, float]]]) -> list[dict[str, Any]]:
    """Average each run's figures over its seeds."""
    means = {
        run: {name: fmean(one[name] for one in found) for name in found[0]}
        for run, found in results.items()
    }
    for row in means.values():
        row["a step"] = row["cpu"] / (NODES * row["steps"])
        if "dpsgd" in means:
            row["cpu / dpsgd"] = row["cpu"] / means["dpsgd"]["cpu"]
    return [{"run": run, **row} for run, row in means.items()]


def main() -> None:
    """Print a table, and with `--json` one JSON object as the last line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("runs", nargs="*", metavar="RUN", default=[*REFERENCES, "auto", "int8"])
    parser.add_argument("--mnist", type=Path, metavar="DIR", help="else MNIST-5k is used")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)], LEARNING_RATE).step()  # torch's own lazy imports
    logging.getLogger("p2pfl").setLevel(logging.ERROR)  # nodes miss the peers that have ended
    train, test = read_mnist(options.mnist)
    imports_s = import_what_a_node_needs(deal(train, options.seed), test)
    results: dict[str, list[dict[str, float]]] = {run: [] for run in options.runs}
    for seed in range(options.seed, options.seed + options.repeats):
        shards = deal(train, seed)
        for run, found in results.items():
            progress(f"{run}, seed {seed}")
            if run in REFERENCES:
                found.append(at_target(reference(run, shards, seed, REFERENCE_STEPS), test))
            else:
                found.append(at_target(swarm(run, shards, test, seed), test))
            print(found[-1], file=sys.stderr, flush=True)
    rows = summary(results)
    print(f"{table(rows)}\n\nimports of a node, besides torch: {imports_s:.2f} CPU s")
    finish({"runs": rows, "imports_s": imports_s}, as_json=options.json, packages=("torch",))


if __name__ == "__main__":
    main()
