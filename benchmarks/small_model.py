"""Ten node processes against D-PSGD and FedAvg in one process: the cost of an accuracy of 0.90.

python benchmarks/small_model.py                   all of the following
python benchmarks/small_model.py epochs auto --seed 1

loop        D-PSGD (Lian et al., arXiv:1705.09056): after each step, average on a ring
epochs      the same after each epoch, with four neighbours
fedavg      synchronous FedAvg (McMahan et al., arXiv:1602.05629): all ten, one epoch a round
auto, ...   nodes with this codec
busy        what a node's step costs, in plain steps, when all ten share one core
skew        steps to 0.88 in the simulator: five nodes with two classes each, 32 hidden units
meeting     seconds until a new node has met another by mDNS, on loopback

MLP 784-128-10 on MNIST-5k, split by Dirichlet 0.5; SGD 0.1, batches of 32. Time begins when the
data are loaded; the accuracy is the mean of the ten models'. `steps` is the mean of a model, and
`MB` what all have sent, or would have as float32. `cpu` is the CPU time of all, in plain steps of a
loop that runs at the same time. `wall_s` is the time of ten nodes with a core each
(`_own_core.py`), or of a reference on one core. Figures are medians over seeds, with which the runs
take turns.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import math
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import numpy as np
import torch
from _nodes import free_port
from _own_core import ParentsClock, one_core
from _report import finish, progress, table
from torch import Tensor, nn

import p2pfl
from p2pfl.learning.datasets import mnist5k
from p2pfl.learning.partition import parse_partition, shards
from p2pfl.learning.task.built_in_tasks import BUILT_IN
from p2pfl.scenario.load import load
from p2pfl.scenario.sim_engine.stage_sim import simulate

NODES = 10
PARTITION = "dirichlet:0.5"
TARGET = 0.90
LEARNING_RATE = 0.1
BATCH = 32
STEPS = 400
"""Of each node, and half those of a reference; a run that has not reached the target by then
shows its last figures."""
SAMPLE_STEPS = 20
SAMPLE_S = 0.1
TASK = f"""
from p2pfl.learning.task.built_in_tasks import BUILT_IN

model = BUILT_IN["mnist5k"].model
train_data = BUILT_IN["mnist5k"].train_data
test_data = BUILT_IN["mnist5k"].test_data
learning_rate = {LEARNING_RATE}
batch_size = {BATCH}
"""
SKEW_TARGET = 0.88
SKEW_TASK = """
from p2pfl.learning.datasets import mnist5k
from p2pfl.learning.numpy_learner import MLP

model = lambda: MLP(784, 32, 10)
train_data = lambda: mnist5k().train
test_data = lambda: mnist5k().test
learning_rate = 0.1
batch_size = 16
"""
SKEW_SCENARIO = """
nodes = 5
task = { name = "task.py", partition = "classes:2" }
duration.seconds = 6
compute.step_s = 0.0005
network.latency_s = 0.001
measure.samples = 15
node.train.evaluate_every_s = 100
"""
REFERENCES = ("loop", "epochs", "fedavg")

FORK = multiprocessing.get_context("fork")
READY = FORK.Barrier(NODES, timeout=300)
STEPS_LEFT = FORK.RawArray("i", NODES)


class Sample(NamedTuple):
    """One model at one moment."""

    wall_s: float
    cpu_s: float
    steps: int
    sent_bytes: int
    weights: Sequence[Any]


class Cost(NamedTuple):
    """Of all ten models so far."""

    wall_s: float
    cpu_s: float
    cpu: float
    steps: float
    MB: float


class Moment(NamedTuple):
    """All ten models at one moment."""

    cost: Cost
    models: Sequence[Sequence[Any]]


def new_model(seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(seed)
    model = BUILT_IN["mnist5k"].model()
    return model, torch.optim.SGD(model.parameters(), LEARNING_RATE)


def plain_step(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor) -> None:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()


def mixing(run: str, sizes: list[int]) -> tuple[Tensor, int]:
    """A reference's mixing matrix, and the models that are sent in a round."""
    if run == "fedavg":
        return (torch.tensor(sizes) / sum(sizes)).expand(NODES, NODES), 2 * NODES
    shifts = (0, 1, -1) if run == "loop" else (0, 1, -1, 3, -3)
    matrix = torch.stack([torch.eye(NODES).roll(shift, 0) for shift in shifts]).mean(0)
    return matrix, (len(shifts) - 1) * NODES


def reference(run: str, seed: int, steps_max: float = 2 * STEPS) -> Iterator[Moment]:
    """Train ten models in turn; the time in which the caller measures them is left out."""
    x, y = (torch.tensor(array) for array in mnist5k().train)
    parts = shards(y.numpy(), NODES, parse_partition(PARTITION), seed)
    rng = np.random.default_rng(seed)
    pairs = [new_model(seed) for _ in parts]
    models = [model for model, _ in pairs]
    matrix, models_sent = mixing(run, [len(part) for part in parts])
    round_bytes = models_sent * sum(parameter.nbytes for parameter in models[0].parameters())
    cpu_s = stepping_s = 0.0
    steps = rounds = 0
    while steps < steps_max * NODES:
        began = time.process_time()
        for pair, part in zip(pairs, parts, strict=True):
            rows = rng.choice(part, BATCH) if run == "loop" else rng.permutation(part)
            for batch in torch.from_numpy(rows).split(BATCH):
                plain_step(*pair, x[batch], y[batch])
                steps += 1
        stepping_s += time.process_time() - began
        with torch.no_grad():
            for same in zip(*(model.parameters() for model in models), strict=True):
                mixed = torch.tensordot(matrix, torch.stack(same), 1)
                for parameter, values in zip(same, mixed, strict=True):
                    parameter.copy_(values)
        cpu_s += time.process_time() - began
        rounds += 1
        if run != "loop" or rounds % SAMPLE_STEPS == 0:
            weights = [[one.detach().numpy() for one in model.parameters()] for model in models]
            cpu = steps * cpu_s / stepping_s
            yield Moment(
                Cost(cpu_s, cpu_s, cpu, steps / NODES, rounds * round_bytes / 1e6), weights
            )


async def watch_node(
    at: int, ports: list[int], folder: Path, clock: ParentsClock | None, **options: Any
) -> list[Sample]:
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
        steps = STEPS_LEFT[at]
        while max(STEPS_LEFT) > 0:  # one that left would spoil the accuracy of the others
            await asyncio.sleep(SAMPLE_S - (time.monotonic() - began) % SAMPLE_S)
            STEPS_LEFT[at] = steps - node.state.own_steps
            samples.append(
                Sample(
                    time.monotonic() - began,
                    time.process_time() - began_cpu - (clock.polling_s if clock else 0),
                    node.state.own_steps,
                    node.transport.traffic.bytes_out,
                    list(running.weights().values()),
                )
            )
    return samples


def run_node(
    at: int, ports: list[int], folder: Path, codec: str, seed: int, *, has_own_core: bool
) -> list[Sample]:
    clock = ParentsClock() if has_own_core else None
    options = {"codec": codec, "seed": NODES * seed + at, "data_seed": seed}
    try:
        return asyncio.run(watch_node(at, ports, folder, clock, **options))
    finally:
        STEPS_LEFT[at] = 0


def swarm(
    codec: str, seed: int, steps: int, *, has_own_core: bool
) -> tuple[list[list[Sample]], float]:
    """Return each node's samples, and the CPU seconds of a plain step beside them."""
    import filelock  # noqa: F401

    import p2pfl.build
    import p2pfl.learning.pytorch.learner  # noqa: F401 (the loop's imports are not timed either)

    ports = [free_port() for _ in range(NODES)]
    STEPS_LEFT[:] = [steps] * NODES
    loop = reference("epochs", seed, math.inf)
    next(loop)  # its imports
    gc.freeze()  # or a node's first full collection would copy all pages of the imports
    with (
        one_core(),
        tempfile.TemporaryDirectory(prefix="small-model-") as folder,
        ProcessPoolExecutor(NODES, FORK) as pool,
    ):
        Path(folder, "task.py").write_text(TASK, encoding="utf-8")
        run = partial(run_node, has_own_core=has_own_core)
        jobs = [pool.submit(run, at, ports, Path(folder), codec, seed) for at in range(NODES)]
        cost = next(loop).cost
        while not all(job.done() for job in jobs):
            cost = next(loop).cost
        return [job.result() for job in jobs], cost.cpu_s / cost.cpu


def moments(samples: list[list[Sample]], step_s: float) -> Iterator[Moment]:
    for wall_s in [sample.wall_s for sample in max(samples, key=len)]:
        now = [min(own, key=lambda sample: abs(sample.wall_s - wall_s)) for own in samples]
        cpu_s = sum(sample.cpu_s for sample in now)
        steps = fmean(sample.steps for sample in now)
        sent = sum(sample.sent_bytes for sample in now) / 1e6
        cost = Cost(wall_s, cpu_s, cpu_s / step_s, steps, sent)
        yield Moment(cost, [sample.weights for sample in now])


def accuracy(weights: Sequence[Any]) -> float:
    x, y = mnist5k().test
    first, first_bias, second, second_bias = weights
    outputs = np.maximum(x @ first.T + first_bias, 0) @ second.T + second_bias
    return float((outputs.argmax(1) == y).mean())


def at_target(run: Iterable[Moment]) -> dict[str, Any]:
    """The cost of the target's accuracy, interpolated between two moments; or that of the end."""
    before = np.zeros(len(Cost._fields))
    reached = 0.0
    for cost, models in run:
        mean = accuracy(models[0])
        if mean > TARGET - 0.03:
            mean = fmean(map(accuracy, models))
        share = (TARGET - reached) / (mean - reached) if mean >= TARGET else 1.0
        before += share * (np.array(cost) - before)
        reached = min(mean, TARGET)
        if mean >= TARGET:
            break
    return {"accuracy": reached, **Cost(*before.tolist())._asdict()}


def busy(seed: int) -> float:
    """The nodes' start is left out."""
    samples, step_s = swarm("auto", seed, STEPS // 2, has_own_core=False)
    spans = [(next(sample for sample in own if sample.steps), own[-1]) for own in samples]
    cpu_s = sum(last.cpu_s - first.cpu_s for first, last in spans)
    return cpu_s / sum(last.steps - first.steps for first, last in spans) / step_s


def skew(seed: int) -> float:
    with tempfile.TemporaryDirectory(prefix="small-model-") as folder:
        Path(folder, "task.py").write_text(SKEW_TASK, encoding="utf-8")
        path = Path(folder, "skew.toml")
        path.write_text(SKEW_SCENARIO, encoding="utf-8")
        trace = simulate(load(str(path), [], seed, allow_code=True))
    best = np.maximum.accumulate(np.nanmean(trace.accuracy, axis=1))
    cycles = np.maximum(np.nanmean(trace.cycles, axis=1) - 1, 0)  # the first has a single step
    steps = cycles / cycles[-1] * fmean(trace.node_steps)
    return float(np.interp(SKEW_TARGET, best, steps, right=math.inf))


async def meet(folder: Path) -> float:
    place = {"task": "digits-numpy", "bind": "127.0.0.1", "interfaces": ["lo"]}
    async with (
        p2pfl.start_node(folder.name, state_dir=folder / "first", **place),
        p2pfl.start_node(folder.name, state_dir=folder / "second", **place) as second,
        asyncio.timeout(30),
    ):
        while len(second.node.members.verified()) < 2:
            await asyncio.sleep(0.005)
        return time.monotonic() - second.node.started_at


def meeting(_: int) -> float:
    with tempfile.TemporaryDirectory(prefix="small-model-") as folder:
        return asyncio.run(meet(Path(folder)))


FIGURES = {"busy": busy, "skew": skew, "meeting": meeting}
RUNS = (*REFERENCES, "auto", "int8", *FIGURES)


def measure(run: str, seed: int) -> Any:
    if run in FIGURES:
        return FIGURES[run](seed)
    if run in REFERENCES:
        return at_target(reference(run, seed))
    return at_target(moments(*swarm(run, seed, STEPS, has_own_core=True)))


def medians(runs: list[dict[str, Any]]) -> dict[str, Any]:
    times = [run["wall_s"] for run in runs]
    figures = {name: median(run[name] for run in runs) for name in runs[0]}
    return {**figures, "fastest_s": min(times), "slowest_s": max(times)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("runs", nargs="*", metavar="RUN", help="one of the list above")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    torch.set_num_threads(1)
    mnist5k()
    logging.getLogger("p2pfl").setLevel(logging.ERROR)  # nodes miss the peers that have ended
    results: dict[str, list[Any]] = {run: [] for run in options.runs or RUNS}
    for seed in range(options.seed, options.seed + options.repeats):
        for run, found in results.items():
            progress(f"{run}, seed {seed}")
            found.append(measure(run, seed))
            print(found[-1], file=sys.stderr, flush=True)
    rows = [{"run": run, **medians(found)} for run, found in results.items() if run not in FIGURES]
    for base in [row for row in rows if row["run"] in REFERENCES]:
        for row in rows:
            if base["run"] == "loop":
                row["wall / loop"] = row["wall_s"] / base["wall_s"]
            row[f"cpu / {base['run']}"] = row["cpu"] / base["cpu"]
    figures = [
        {"figure": run, "median": median(found), "least": min(found), "most": max(found)}
        for run, found in results.items()
        if run in FIGURES
    ]
    print(*(table(part) for part in (rows, figures) if part), sep="\n\n")
    finish({"runs": rows, "figures": figures}, as_json=options.json, packages=("torch",))


if __name__ == "__main__":
    main()
