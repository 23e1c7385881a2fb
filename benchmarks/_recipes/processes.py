"""The scripts of recipes.py as real processes on one line, each on a core of its own; Linux only.

The time runs from a common start, once the nodes or the process group are up, until the last
process has its final model. For a swarm, that includes sealing and leaving. The bytes are all that
the line has carried, also before that start. The peak is that of the larger process.
"""

from __future__ import annotations

import os
import resource
import socket
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import _recipes.swarm
import _shared.line
import torch
import torch.distributed as dist
from _recipes.cases import Case
from _recipes.references import FEDAVG_STEPS
from _recipes.script import Script
from _shared.results import Figures
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import p2pfl
from p2pfl.errors import ConfigError

_POWERSGD_RANK = 4
_CURVE_POINTS = 12


class _Run(NamedTuple):
    case: Case
    runner: str
    seed: int
    options: Mapping[str, Any]
    folder: str
    ports: list[int]


class _Device(Script):
    """A slow one repeats each step on a spare model; sleeping would leave its core to the node."""

    def __init__(self, run: _Run, rank: int) -> None:
        size = run.case.batch_by_speed(rank) if run.runner == "ddp-by-speed" else None
        self._spare = Script(run.case, run.seed, rank, size)
        self._spare.step(*next(iter(self._spare.loader)))  # torch's first step is slow
        super().__init__(run.case, run.seed, rank, size)
        self._run, self._rank = run, rank
        self.began = 0.0
        self._taken = 0
        self._kept: list[tuple[float, list[Tensor]]] = []

    def step(self, x: Tensor, y: Tensor, row_weights: Tensor | float = 1.0) -> Tensor:
        if self.case.has_curve and self._rank == 0:
            self._keep()
        self.delay(x, y)
        return super().step(x, y, row_weights)

    def _keep(self) -> None:
        """A copy takes a millisecond, while scoring here would hold up the run."""
        self._taken += 1
        if self._taken % max(self.steps // _CURVE_POINTS, 1) == 0:
            seconds = time.perf_counter() - self.began
            self._kept.append((seconds, [one.clone() for one in self.values()]))

    def curve(self) -> list[tuple[float, float]]:
        """Return the seconds and scores of the copies. This overwrites the model."""
        points = []
        for seconds, values in self._kept:
            for one, kept in zip(self.values(), values, strict=True):
                one.copy_(kept)
            points.append((seconds, *self.score().values()))
        return points

    def delay(self, x: Tensor, y: Tensor) -> None:
        for _ in range(round(self.case.slowness[self._rank]) - 1):
            self._spare.step(x, y)

    def start_clock(self) -> None:
        dist.barrier()
        self.began = time.perf_counter()

    def node_options(self) -> dict[str, Any]:
        return {**node_options(self._rank, self._run.ports, self._run.folder), **self._run.options}

    def join(self, *parts: Any, **options: Any) -> p2pfl.Swarm:
        swarm = p2pfl.join("recipes", *parts, **options, **self.node_options())
        self.start_clock()
        return swarm


def _average(values: list[Tensor]) -> None:
    flat = torch.cat([one.flatten() for one in values]) / dist.get_world_size()
    dist.all_reduce(flat)
    for one, mean in zip(values, flat.split([one.numel() for one in values]), strict=True):
        one.copy_(mean.view_as(one))


def _alone(device: _Device) -> None:
    device.start_clock()
    device.train()


def _ddp(device: _Device) -> None:
    _train_wrapped(device, DistributedDataParallel(device.model, forward_sync_buffers=False))


def _powersgd(device: _Device) -> None:
    # one bucket, since gloo needs the hook's all-reduces in the same order on all devices
    wrapped = DistributedDataParallel(device.model, forward_sync_buffers=False, bucket_cap_mb=1000)
    state = PowerSGDState(None, _POWERSGD_RANK, start_powerSGD_iter=2)  # the earliest
    wrapped.register_comm_hook(state, powerSGD_hook)
    _train_wrapped(device, wrapped)


def _train_wrapped(device: _Device, wrapped: DistributedDataParallel) -> None:
    device.model = wrapped
    _alone(device)
    device.model = wrapped.module
    if statistics := [one for one in device.model.buffers() if one.is_floating_point()]:
        _average(statistics)  # of BatchNorm, since SyncBatchNorm needs a GPU


def _fedavg(device: _Device) -> None:
    device.start_clock()
    for step, (x, y) in enumerate(device.batches(), 1):
        device.step(x, y)
        if step % FEDAVG_STEPS == 0 or step == device.steps:
            _average(device.values())


_REFERENCES = {
    "alone": _alone,
    "ddp": _ddp,
    "ddp-by-speed": _ddp,
    "powersgd": _powersgd,
    "fedavg": _fedavg,
}


def _process(rank: int, run: _Run, outcomes: Any) -> None:
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    group = f"file://{run.folder}/group"
    dist.init_process_group("gloo", group, rank=rank, world_size=len(run.ports))
    device = _Device(run, rank)
    if run.case.has_trainer:
        from _recipes.trainer import train

        train(device, run.runner, device.node_options(), device.start_clock, device.delay)
    elif run.runner in _REFERENCES:
        _REFERENCES[run.runner](device)
    else:
        _recipes.swarm.RUNNERS[run.runner](device, device.join)
    seconds = time.perf_counter() - device.began
    peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # before the scoring
    dist.barrier()
    held, score = _recipes.swarm.fingerprint(device), device.score()
    outcomes.put((held, score, seconds, peak_bytes, device.curve()))
    dist.destroy_process_group()


def node_options(rank: int, ports: list[int], folder: str) -> dict[str, Any]:
    return {
        "name": f"n{rank + 1}",
        "bind": "127.0.0.1",
        "port": ports[rank],
        "peers": [f"127.0.0.1:{other}" for other in ports if other != ports[rank]],
        "mdns": False,
        "state_dir": f"{folder}/{rank}",
        "quiet": True,
    }


def free_ports(count: int) -> list[int]:
    with ExitStack() as held:
        servers = [held.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [server.getsockname()[1] for server in servers]


def prepare(cases: Iterable[Case]) -> None:
    """Download what the cases need, and then leave the machine's network for good."""
    for case in cases:
        Script(case, 0, 0)
    os.environ["HF_HUB_OFFLINE"] = "1"
    if hub := sys.modules.get("huggingface_hub.constants"):  # it has read the environment already
        hub.HF_HUB_OFFLINE = True
    _shared.line.enter_own_network()


def measure(case: Case, runner: str, seed: int, options: Mapping[str, Any]) -> Figures:
    """Call `prepare` first."""
    count = 1 if runner == "alone" else case.devices
    if (cores := len(os.sched_getaffinity(0))) < count:
        raise ConfigError(f"real processes need {count} cores, and this one may use {cores}")
    device = Script(case, seed, 0)  # loads the data and torch's modules once, for all processes
    outcomes = torch.multiprocessing.get_context("fork").SimpleQueue()
    _shared.line.limit(case.mbit)
    before = _shared.line.carried_bytes()
    with TemporaryDirectory() as folder:
        run = _Run(case, runner, seed, options, folder, free_ports(count))
        torch.multiprocessing.start_processes(_process, (run, outcomes), count, start_method="fork")
    held, scores, seconds, peaks, curves = zip(*(outcomes.get() for _ in range(count)), strict=True)
    score = _recipes.swarm.mean_score(list(held), dict(zip(held, scores, strict=True)))
    carried = _shared.line.carried_bytes() - before
    figures = score | {"seconds": max(seconds), "MB": carried / 1e6}
    if case.has_curve:  # no peak, since the copies would count
        end = max(seconds), score[device.recipe.score]
        return figures | {"curve": [*max(curves, key=len), end]}
    return figures | {"peak MB": max(peaks) / 1e6}
