"""What one would use instead of p2pfl in two_machines.py; the clock stops while it is scored."""

from __future__ import annotations

import time
from collections.abc import Iterator

import torch
import torch.distributed as dist
from _machines.score import SNAPSHOT_EVERY_S, Snapshot
from _machines.work import FAST, SLOWDOWNS, Machine, Run
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

_AVERAGE_RATE = 0.3


def _ddp_rounds(machine: Machine, run: Run) -> Iterator[None]:
    """Yield when all is ready, and then whenever both models are equal."""
    wrapped = nn.parallel.DistributedDataParallel(machine.model, gradient_as_bucket_view=True)
    if run.course.line == "capped":
        wrapped.register_comm_hook(None, fp16_compress_hook)
    while True:
        yield
        machine.step(wrapped)


def _local_rounds(machine: Machine, run: Run) -> Iterator[None]:
    """As `_ddp_rounds`; this is `PostLocalSGDOptimizer` without a synchronous warm-up."""
    is_longer = run.runner == "balanced" and machine.rank == FAST
    period = run.settings.period * (SLOWDOWNS[run.course.speeds] if is_longer else 1)
    averager = PeriodicModelAverager(period, warmup_steps=period - 1)
    while True:
        yield
        for _ in range(period):
            machine.step()
            averager.average_parameters(machine.model.parameters())


def _lone_rounds(machine: Machine, _: Run) -> Iterator[None]:
    """The other machine only helps to score."""
    while True:
        yield
        if machine.rank == FAST:
            machine.step()


RUNNERS = {
    "ddp": _ddp_rounds,
    "local": _local_rounds,
    "balanced": _local_rounds,
    "alone": _lone_rounds,
}


def snapshots(machine: Machine, run: Run) -> Iterator[Snapshot]:
    """Train; the fast machine shows the model, and the slow one its running average."""
    rounds = RUNNERS[run.runner](machine, run)
    next(rounds)
    seconds = 0.0
    done = 0
    shown = None
    while seconds < run.limit_s:
        count = max(round(SNAPSHOT_EVERY_S * done / seconds), 1) if done else 1
        seconds += _timed(rounds, count)
        done += count
        if seconds < min(SNAPSHOT_EVERY_S / 2, run.seconds):
            continue  # a model so young would hold the average back
        weights = {name: one.clone() for name, one in machine.model.state_dict().items()}
        if run.runner == "alone":
            for one in weights.values():
                dist.broadcast(one, FAST)
        if shown is None or machine.rank == FAST:
            shown = weights
        else:
            shown = {name: one.lerp(weights[name], _AVERAGE_RATE) for name, one in shown.items()}
        yield Snapshot(seconds, machine.steps, shown)


def _timed(rounds: Iterator[None], count: int) -> float:
    """Take some rounds, and return the seconds until both machines had finished them."""
    dist.barrier()
    began = time.perf_counter()
    for _ in range(count):
        next(rounds)
    seconds = torch.tensor(time.perf_counter() - began)
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    return float(seconds)
