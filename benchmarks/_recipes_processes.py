"""The scripts of recipes.py as real processes on loopback, each on a core of its own; Linux only.

The time runs from a common start, once the nodes or the process group are up, until the last
process has its final model. For a swarm, that includes sealing and leaving.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import _recipes_swarm
import torch
import torch.distributed as dist
from _recipes_cases import Case
from _recipes_references import FEDAVG_STEPS
from _recipes_script import Script
from _results import Figures
from torch import Tensor

import p2pfl
from p2pfl.errors import ConfigError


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
        self.swarm: p2pfl.Swarm | None = None
        self.began = 0.0

    def step(self, x: Tensor, y: Tensor, row_weights: Tensor | float = 1.0) -> Tensor:
        for _ in range(round(self.case.slowness[self._rank]) - 1):
            self._spare.step(x, y)
        return super().step(x, y, row_weights)

    def start_clock(self) -> None:
        dist.barrier()
        self.began = time.perf_counter()

    def join(self, *parts: Any, **options: Any) -> p2pfl.Swarm:
        run, port = self._run, self._run.ports[self._rank]
        self.swarm = p2pfl.join(
            "recipes",
            *parts,
            name=f"n{self._rank + 1}",
            bind="127.0.0.1",
            port=port,
            peers=[f"127.0.0.1:{other}" for other in run.ports if other != port],
            mdns=False,
            state_dir=f"{run.folder}/{self._rank}",
            quiet=True,
            **options,
            **run.options,
        )
        self.start_clock()
        return self.swarm


def _average(values: list[Tensor]) -> None:
    flat = torch.cat([one.flatten() for one in values]) / dist.get_world_size()
    dist.all_reduce(flat)
    for one, mean in zip(values, flat.split([one.numel() for one in values]), strict=True):
        one.copy_(mean.view_as(one))


def _alone(device: _Device) -> None:
    device.start_clock()
    device.train()


def _ddp(device: _Device) -> None:
    model = device.model
    device.model = torch.nn.parallel.DistributedDataParallel(model, forward_sync_buffers=False)
    _alone(device)
    device.model = model
    _average(device.values())  # for BatchNorm's statistics, since SyncBatchNorm needs a GPU


def _fedavg(device: _Device) -> None:
    device.start_clock()
    for step, (x, y) in enumerate(device.batches(), 1):
        device.step(x, y)
        if step % FEDAVG_STEPS == 0 or step == device.steps:
            _average(device.values())


_REFERENCES = {"alone": _alone, "ddp": _ddp, "ddp-by-speed": _ddp, "fedavg": _fedavg}


def _written_bytes() -> int:
    """By the kernel's count. A reference writes to nothing but gloo's sockets."""
    counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counts["wchar"])


def _process(rank: int, run: _Run, outcomes: Any) -> None:
    os.sched_setaffinity(0, [sorted(os.sched_getaffinity(0))[rank]])
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    group = f"file://{run.folder}/group"
    dist.init_process_group("gloo", group, rank=rank, world_size=len(run.ports))
    device = _Device(run, rank)
    written = _written_bytes()
    if run.runner in _REFERENCES:
        _REFERENCES[run.runner](device)
    else:
        _recipes_swarm.RUNNERS[run.runner](device, device.join)
    seconds = time.perf_counter() - device.began
    dist.barrier()
    sent = device.swarm.status()["bytes_out"] if device.swarm else _written_bytes() - written
    outcomes.put((_recipes_swarm.fingerprint(device), device.score(), seconds, sent))
    dist.destroy_process_group()


def _free_ports(count: int) -> list[int]:
    with ExitStack() as held:
        servers = [held.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [server.getsockname()[1] for server in servers]


def measure(case: Case, runner: str, seed: int, options: Mapping[str, Any]) -> Figures:
    count = 1 if runner == "alone" else case.devices
    if (cores := len(os.sched_getaffinity(0))) < count:
        raise ConfigError(f"real processes need {count} cores, and this one may use {cores}")
    Script(case, seed, 0)  # loads the data and torch's modules once, for all processes
    outcomes = torch.multiprocessing.get_context("fork").SimpleQueue()
    with TemporaryDirectory() as folder:
        run = _Run(case, runner, seed, options, folder, _free_ports(count))
        torch.multiprocessing.start_processes(_process, (run, outcomes), count, start_method="fork")
    held, scores, seconds, sent = zip(*(outcomes.get() for _ in range(count)), strict=True)
    score = _recipes_swarm.mean_score(list(held), dict(zip(held, scores, strict=True)))
    return score | {"seconds": max(seconds), "MB": sum(sent) / 1e6}
