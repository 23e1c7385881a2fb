"""The scripts of device.py, as one member runs them.

A runner prepares what is no part of the time, and calls `Member.start_clock` once. When it returns,
the member's model is the one that its script would save.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from _device import work
from _real.data import Rows
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import p2pfl
from p2pfl.epochs.rules.network.pace import UpdatePace

_POWERSGD_RANK, _WARM_UP_STEPS, _FIRST_PORT, _POLL_S = 4, 3, 7001, 0.02
_GOSSIP_SHARE = 0.5
"""Gossip has no end of its own, so a slow one stops training after this share of its time limit."""


class Run(NamedTuple):
    """What all members of one run are told.

    Attributes:
        options: further ones for each node.
        home: a temporary folder, for the nodes' state.
    """

    model: str
    runner: str
    mbit: float
    steps: int
    members: int
    device: str
    seed: int
    limit_s: float
    options: dict[str, Any]
    home: Path = Path()


class Member:
    """One process's model and batches, and the times of its steps.

    Attributes:
        phase: "start", "training" or "end"; empty while the clock does not run.
        shared: how many exchanges or updates it has had, if its runner has any.
    """

    def __init__(self, run: Run, rank: int, rows: Rows, await_others: Callable[[], None]) -> None:
        self.run, self.rank, self.recipe = run, rank, work.RECIPES[run.model]
        self.rows = work.drawn(
            rows, run.steps * self.recipe.batch, np.random.default_rng([run.seed, rank])
        )
        torch.manual_seed(run.seed)
        self.model = self.network = self.recipe.model().to(run.device)
        self.optimizer = self.recipe.optimizer(self.model.parameters())
        self.scheduler = work.scheduler(self.optimizer, run.steps)
        self.phase = ""
        self.steps = 0
        self.shared: int | None = None
        self._await_others = await_others
        self._began = self._first_step = self._last_step = self._longest_s = 0.0

    def __len__(self) -> int:
        return self.run.steps

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        for x, y in zip(*(one.split(self.recipe.batch) for one in self.rows), strict=True):
            yield x.to(self.run.device), y.to(self.run.device)

    def start_clock(self) -> None:
        """Load the kernels and let DDP build its buckets, without changing the model; then meet."""
        buffers = [one.clone() for one in self.model.buffers()]
        for _ in range(_WARM_UP_STEPS):
            (loss := work.loss_of(self.network, *next(iter(self)))).backward()
            self.model.zero_grad()
        for one, before in zip(self.model.buffers(), buffers, strict=True):
            one.copy_(before)
        loss.item()
        self._await_others()
        self._began, self.phase = time.perf_counter(), "start"

    def begin_step(self) -> None:
        if not self.steps:
            self._first_step, self.phase = time.perf_counter(), "training"

    def end_step(self) -> None:
        self.steps += 1
        self._last_step = time.perf_counter()

    def step(self, x: Tensor, y: Tensor, swarm: p2pfl.Swarm | None = None) -> None:
        """Wait for the device in each step, as a script does that prints its loss."""
        self.begin_step()
        self.optimizer.zero_grad()
        (loss := work.loss_of(self.network, x, y)).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        value = loss.item()
        if swarm is not None:
            before = time.perf_counter()
            swarm.step(value)
            self._longest_s = max(self._longest_s, time.perf_counter() - before)
            if swarm.is_over:
                self.phase = "end"
        self.end_step()

    @property
    def has_gossiped_enough(self) -> bool:
        is_late = time.perf_counter() - self._began > _GOSSIP_SHARE * self.run.limit_s
        return self.steps >= self.run.steps or is_late

    def node_options(self) -> dict[str, Any]:
        ports = [_FIRST_PORT + rank for rank in range(self.run.members)]
        return {
            "swarm": "device",
            "name": f"m{self.rank}",
            "bind": "127.0.0.1",
            "port": ports.pop(self.rank),
            "peers": [f"127.0.0.1:{port}" for port in ports],
            "mdns": False,
            "state_dir": self.run.home / f"m{self.rank}",
            **self.run.options,
        }

    def figures(self) -> dict[str, float]:
        """Return what is known so far; the end lasts until now."""
        if not self.steps:
            return {}
        now = time.perf_counter()
        figures = {
            "steps": self.steps,
            "ms a step": 1000 * (self._last_step - self._first_step) / self.steps,
            "start s": self._first_step - self._began,
            "end s": now - self._last_step,
            "whole s": now - self._began,
        }
        if self._longest_s:
            figures["longest ms"] = 1000 * self._longest_s
        return figures if self.shared is None else figures | {"shared": self.shared}


def _plain(member: Member) -> None:
    member.start_clock()
    for x, y in member:
        member.step(x, y)
        member.scheduler.step()


def _ddp(member: Member, *, has_powersgd: bool = False) -> None:
    """NCCL refuses two processes on one GPU, and would bypass the line; so this is gloo."""
    run = member.run
    dist.init_process_group("gloo", f"file://{run.home}/group", None, run.members, member.rank)
    # one bucket, since gloo needs the hook's all-reduces in the same order on all members
    buckets = {"bucket_cap_mb": 10_000} if has_powersgd else {}
    member.network = DistributedDataParallel(member.model, **buckets)
    if has_powersgd:
        state = PowerSGDState(None, _POWERSGD_RANK, start_powerSGD_iter=_WARM_UP_STEPS)
        member.network.register_comm_hook(state, powerSGD_hook)
    _plain(member)


def _flows(status: dict[str, Any]) -> int:
    return sum(end.get("flow", 0) for end in status["exchanges"].values())


def _counting_updates(member: Member) -> Any:
    """Return a block in which the member's updates are counted, since no status has them."""
    on_update, member.shared = UpdatePace.on_update, 0

    def counted(*arguments: Any) -> None:
        member.shared += 1
        on_update(*arguments)

    return patch.object(UpdatePace, "on_update", counted)


def _join(member: Member) -> p2pfl.Swarm:
    member.start_clock()
    options = member.node_options() | {"samples": len(member.rows[1])}
    return p2pfl.join(model=member.model, optimizer=member.optimizer, **options)


def _epochs(member: Member) -> None:
    with _counting_updates(member), _join(member) as swarm:
        run = member.run
        for epoch in swarm.epochs(1, member, each_step=member.scheduler, wait_for=run.members):
            for x, y in epoch:
                member.step(x, y, swarm)
        member.phase = "end"


def _gossip(member: Member) -> None:
    with _join(member) as swarm:
        while not swarm.status()["neighbours"]:
            Event().wait(_POLL_S)
        for x, y in member:
            member.step(x, y, swarm)
            member.scheduler.step()
            if member.has_gossiped_enough:
                break
        member.phase, member.shared = "end", _flows(swarm.status())


def _task_of(member: Member) -> SimpleNamespace:
    """The steps that count are those of the node's own optimizer, after its trial of the task."""
    recipe, steps = member.recipe, member.run.steps

    def step(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        if task.is_running and model.training and torch.is_grad_enabled():
            member.begin_step()
        return work.loss_of(model, *batch)

    def optimizer(parameters: Any) -> torch.optim.Optimizer:
        built = recipe.optimizer(parameters)
        built.register_step_post_hook(lambda *_: member.end_step() if task.is_running else None)
        return built

    def model() -> nn.Module:
        torch.manual_seed(member.run.seed)
        return recipe.model()

    task = SimpleNamespace(
        is_running=False,
        model=model,
        optimizer=optimizer,
        scheduler=lambda optimizer: work.scheduler(optimizer, steps),
        step=step,
        clip_norm=1.0,
        batch_size=recipe.batch,
        train_data=lambda: torch.utils.data.TensorDataset(*member.rows),
        # a single batch, since no other runner spends time on scoring
        test_data=lambda: torch.utils.data.TensorDataset(
            *(one[: recipe.batch] for one in member.rows)
        ),
    )
    return task


async def _run_task(member: Member, *, is_by_epochs: bool) -> None:
    task, options = _task_of(member), member.node_options() | {"device": member.run.device}
    if is_by_epochs:
        task.epochs, options["members"] = 1, member.run.members
    async with p2pfl.start_node(task=task, **options) as node:
        task.is_running = True
        if is_by_epochs:
            while node.status()["state"] != "failed" and node.status()["progress"]["share"] < 1:
                await asyncio.sleep(10 * _POLL_S)
            member.phase = "end"
            await node.stopped()
        else:
            while not member.has_gossiped_enough:
                await asyncio.sleep(_POLL_S)
            member.phase, member.shared = "end", _flows(node.status())
    weights = {name: torch.from_numpy(one) for name, one in node.weights().items()}
    member.model.load_state_dict(weights)


def _task(member: Member) -> None:
    member.start_clock()
    asyncio.run(_run_task(member, is_by_epochs=False))


def _task_by_epochs(member: Member) -> None:
    member.start_clock()
    with _counting_updates(member):
        asyncio.run(_run_task(member, is_by_epochs=True))


REFERENCES = {"plain": _plain, "ddp": _ddp, "powersgd": partial(_ddp, has_powersgd=True)}
RUNNERS = REFERENCES | {
    "epochs": _epochs,
    "gossip": _gossip,
    "task": _task,
    "task-epochs": _task_by_epochs,
}
