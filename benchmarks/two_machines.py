"""Seconds to an accuracy in real time: two unequal machines, with p2pfl and with torch's own means.

    python benchmarks/two_machines.py                           needs two idle cores
    python benchmarks/two_machines.py ddp --lines capped --seeds 0 --rate 0.003 --batch 512

Two processes with a core each train a perceptron of 1.07 million weights on Fashion-MNIST with
Adam. Each has nine tenths of five classes. The slow one computes every step three times.

    p2pfl       two joined loops with the defaults; the mean accuracy of both nodes' results
    ddp         DistributedDataParallel with gloo; on the capped line with float16 gradients
    local       torch's local SGD, which averages the models after `period` steps
    balanced    the same, but the fast one takes three times the steps, so that it need not wait

The fast line is loopback. The capped one has 100 Mbit/s for both directions together, like Wi-Fi.
It all runs in a network namespace of its own, which needs Linux with `unshare`, `ip` and `tc`.

Neither the start nor scoring is timed. A reference is done once its model or that model's running
average reaches the target.
"""

from __future__ import annotations

import argparse
import copy
import gzip
import itertools
import logging
import math
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from _report import finish, progress, spread, table
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import p2pfl

TARGET = 0.85
SLOWDOWN = 3
OWN_SHARE = 0.9
TEST_ROWS = 2500
SCORE_EVERY_S = 0.25
SCORE_EVERY_ROWS = 1024
"""Of the slow machine's training, which take about as long."""
AVERAGE_RATE = 0.3
REFERENCE_S = 60.0
FAST, SLOW = 0, 1
PORTS = 7001, 7002
LINES = {"fast": "noqueue", "capped": "tbf rate 100mbit burst 128k latency 100ms"}


class Settings(NamedTuple):
    """`period` is the slow machine's steps between two averagings."""

    rate: float
    batch: int
    period: int = 1


TUNED = {
    "fast": {
        "p2pfl": Settings(0.001, 64),
        "ddp": Settings(0.004, 128),
        "local": Settings(0.002, 128, 2),
        "balanced": Settings(0.002, 128, 2),
    },
    "capped": {
        "p2pfl": Settings(0.001, 64),
        "ddp": Settings(0.002, 512),
        "local": Settings(0.001, 128, 32),
        "balanced": Settings(0.001, 128, 32),
    },
}
"""Chosen on seeds 0 and 1 by the cost of their steps and averagings; p2pfl's on the fast line."""


class Run(NamedTuple):
    """One runner on one line; p2pfl trains for `gossip_s`, and is scored afterwards."""

    runner: str
    line: str
    settings: Settings
    seed: int
    gossip_s: float


class Arrival(NamedTuple):
    """When the target was reached, and the steps that this machine had taken."""

    seconds: float
    steps: int


DATA: dict[str, tuple[Tensor, Tensor]] = {}
"""By split; the machines inherit it."""


def read(folder: Path, split: str) -> tuple[Tensor, Tensor]:
    images = gzip.decompress((folder / f"{split}-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress((folder / f"{split}-labels-idx1-ubyte.gz").read_bytes())
    pixels = torch.tensor(np.frombuffer(images, np.uint8, offset=16)).view(-1, 784)
    classes = torch.tensor(np.frombuffer(labels, np.uint8, offset=8))
    return pixels.float().sub_(73).div_(90), classes.long()


class Machine:
    """The model, the optimizer and the data of one process."""

    def __init__(self, rank: int, run: Run) -> None:
        torch.manual_seed(run.seed)
        self.rank = rank
        self.steps = 0
        self.model = nn.Sequential(
            nn.Linear(784, 1024), nn.ReLU(), nn.Linear(1024, 256), nn.ReLU(), nn.Linear(256, 10)
        )
        self._judge, self._spare = copy.deepcopy(self.model), copy.deepcopy(self.model)
        self.optimizer, self._spares_optimizer = (
            torch.optim.Adam(model.parameters(), run.settings.rate, fused=True)
            for model in (self.model, self._spare)
        )
        self._batches = self._own_batches(run.settings.batch)

    def _own_batches(self, size: int) -> Iterator[tuple[Tensor, Tensor]]:
        x, y = DATA["train"]
        owners = (y >= 5) ^ (torch.rand(len(y)) > OWN_SHARE)
        own = (owners == self.rank).nonzero().ravel()
        while True:
            for rows in own[torch.randperm(len(own))].split(size)[:-1]:
                yield x[rows], y[rows]

    def step(self, wrapped: nn.Module | None = None) -> None:
        """Take a step; the slow machine first takes others on a model that nobody uses."""
        x, y = next(self._batches)
        wasted = [(self._spare, self._spares_optimizer)] * (SLOWDOWN - 1) * (self.rank == SLOW)
        for model, optimizer in [*wasted, (wrapped or self.model, self.optimizer)]:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        self.steps += 1

    @torch.no_grad()
    def accuracies(self, weights: Tensor) -> list[float]:
        """Score these weights, and those that the other machine passes meanwhile."""
        x, y = (part[:TEST_ROWS] for part in DATA["t10k"])
        vector_to_parameters(weights, self._judge.parameters())
        both = torch.zeros(2, dtype=torch.float64)
        both[self.rank] = (self._judge(x).argmax(1) == y).double().mean()
        dist.all_reduce(both)
        return both.tolist()


# --- runners -------------------------------------------------------------------------------------


def gossip(machine: Machine, run: Run, folder: Path) -> Arrival:
    rank = machine.rank
    results: list[tuple[Arrival, Tensor]] = []
    swarm = p2pfl.join(
        folder.name,
        machine.model,
        machine.optimizer,
        name=f"machine{rank}",
        bind="127.0.0.1",
        port=PORTS[rank],
        peers=[f"127.0.0.1:{PORTS[1 - rank]}"],
        mdns=False,
        state_dir=folder / str(rank),
        quiet=True,
    )
    thread = swarm._started()  # `swarm.mixed()` would add an exchange to the race

    async def copy_result() -> Tensor:
        return torch.tensor(thread.node.result().weights)

    dist.barrier()
    began = time.perf_counter()
    for due_s in np.arange(SCORE_EVERY_S, run.gossip_s, SCORE_EVERY_S):
        while (seconds := time.perf_counter() - began) < due_s:
            machine.step()
            swarm.step()
        results.append((Arrival(seconds, machine.steps), thread.call(copy_result)))
    dist.barrier()
    swarm.close(sync=False)
    for arrival, weights in results:
        if fmean(machine.accuracies(weights)) >= TARGET:
            return arrival
    return Arrival(math.inf, machine.steps)


def ddp_rounds(machine: Machine, run: Run) -> Iterator[None]:
    """Yield when all is ready, and then whenever both models are equal."""
    wrapped = nn.parallel.DistributedDataParallel(machine.model, gradient_as_bucket_view=True)
    if run.line == "capped":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    while True:
        yield
        machine.step(wrapped)


def local_rounds(machine: Machine, run: Run) -> Iterator[None]:
    """As `ddp_rounds`; this is `PostLocalSGDOptimizer` without a synchronous warm-up."""
    is_longer = run.runner == "balanced" and machine.rank == FAST
    period = run.settings.period * (SLOWDOWN if is_longer else 1)
    averager = PeriodicModelAverager(period, warmup_steps=period - 1)
    while True:
        yield
        for _ in range(period):
            machine.step()
            averager.average_parameters(machine.model.parameters())


def reference(machine: Machine, run: Run) -> Arrival:
    rounds = (ddp_rounds if run.runner == "ddp" else local_rounds)(machine, run)
    next(rounds)
    between_scores = math.ceil(SCORE_EVERY_ROWS / run.settings.batch / run.settings.period)
    average = None
    seconds = torch.zeros(())
    while seconds < REFERENCE_S:
        dist.barrier()
        began = time.perf_counter()
        for _ in range(between_scores):
            next(rounds)
        seconds += time.perf_counter() - began
        dist.broadcast(seconds, SLOW)
        weights = parameters_to_vector(machine.model.parameters()).detach()
        average = weights if average is None else average.lerp(weights, AVERAGE_RATE)
        if max(machine.accuracies(average if machine.rank == SLOW else weights)) >= TARGET:
            return Arrival(float(seconds), machine.steps)
    return Arrival(math.inf, machine.steps)


def run_machine(rank: int, run: Run, folder: Path) -> Arrival:
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[-rank]])
    dist.init_process_group("gloo", f"file://{folder}/group", rank=rank, world_size=2)
    try:
        machine = Machine(rank, run)
        return gossip(machine, run, folder) if run.runner == "p2pfl" else reference(machine, run)
    finally:
        dist.destroy_process_group()


def race(run: Run) -> list[Arrival]:
    """Return the arrival of the fast machine, and that of the slow one."""
    progress(f"{run.runner} on the {run.line} line, seed {run.seed}")
    subprocess.run(f"tc qdisc replace dev lo root {LINES[run.line]}".split(), check=True)
    with (
        tempfile.TemporaryDirectory(prefix="two-machines-") as folder,
        ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool,
    ):
        jobs = [pool.submit(run_machine, rank, run, Path(folder)) for rank in (FAST, SLOW)]
        return [job.result() for job in jobs]


# --- the command ---------------------------------------------------------------------------------


def enter_own_network() -> None:
    """Start this program again in a new network namespace, unless that has happened."""
    if missing := [tool for tool in ("unshare", "ip", "tc") if not shutil.which(tool)]:
        sys.exit(f"{missing[0]} is not on the PATH; install util-linux and iproute2")
    if os.environ.get("TWO_MACHINES_PID") != str(os.getpid()):
        os.environ.update(TWO_MACHINES_PID=str(os.getpid()), GLOO_SOCKET_IFNAME="lo")
        command = ["unshare", "--net", "--map-root-user", sys.executable, *sys.argv]
        os.execvp("unshare", command)  # noqa: S606
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def summary(results: dict[tuple[str, str], list[list[Arrival]]]) -> list[dict[str, Any]]:
    """One row for each line and runner; `inf` means that a seed did not get there in time."""
    return [
        {
            "line": line,
            "runner": runner,
            "seconds": spread([max(both).seconds for both in seeds]),
            "fast steps": round(fmean(both[FAST].steps for both in seeds)),
            "slow steps": round(fmean(both[SLOW].steps for both in seeds)),
        }
        for (line, runner), seeds in results.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("runners", nargs="*", metavar="RUNNER", default=list(TUNED["fast"]))
    parser.add_argument("--lines", nargs="+", choices=LINES, default=list(LINES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[101, 102])
    parser.add_argument("--seconds", type=float, default=18.0, help="for which p2pfl trains")
    for name, kind in ("rate", float), ("batch", int), ("period", int):
        parser.add_argument(f"--{name}", type=kind, help="in place of the tuned one")
    parser.add_argument("--data", type=Path, default="/usr/share/datasets/fashion-mnist")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if unknown := set(options.runners) - TUNED["fast"].keys():
        parser.error(f"no runner '{min(unknown)}', there are {', '.join(TUNED['fast'])}")
    if not options.data.is_dir():
        parser.error(f"no folder {options.data}; install dataset-fashion-mnist, or give --data")
    enter_own_network()
    torch.set_num_threads(1)
    torch.optim.Adam([torch.zeros(1)]).step()  # torch's own lazy imports
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    DATA.update({split: read(options.data, split) for split in ("train", "t10k")})
    given = {name: value for name in Settings._fields if (value := getattr(options, name))}
    results: dict[tuple[str, str], list[list[Arrival]]] = {}
    for seed, line, runner in itertools.product(options.seeds, options.lines, options.runners):
        run = Run(runner, line, TUNED[line][runner]._replace(**given), seed, options.seconds)
        results.setdefault((line, runner), []).append(race(run))
    rows = summary(results)
    print(table(rows))
    finish({"races": rows}, as_json=options.json, packages=("torch",))


if __name__ == "__main__":
    main()
