"""The CPU time of a gossip cycle besides its steps, on two real nodes and on two simulated ones.

The real ones are processes in a closed swarm on loopback. Their steps mostly sleep, and only CPU
time is read, so the machine's load matters little. `p2pfl/sim/overhead.py` is fitted to them.
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from threading import Event
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import p2pfl
from p2pfl.config import NodeConfig
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.loop.background.runtime import RUNTIME
from p2pfl.loop.background.simulated import runtime_of
from p2pfl.node import Node
from p2pfl.sim.program import Program
from p2pfl.sim.threads import in_thread
from p2pfl.sim.world import World

FIGURES = ("exchange ends", "timed ms", "all ms")
_WARM_UP_MIXES, _STEPS, _POLL_S, _TIMEOUT_S = 4, 6, 0.2, 120


@dataclass(frozen=True)
class Case:
    """What both nodes run."""

    is_loop: bool
    weights: int
    codec: str

    @property
    def step_s(self) -> float:
        return max(0.04, 2e-7 * self.weights) / _STEPS

    @property
    def options(self) -> dict[str, Any]:
        train = {"cycle_target_s": _STEPS * self.step_s, "cycle_min_s": 0.01}
        return {"train": train, "gossip": {"codec": self.codec, "exchanges_per_cycle": 1}}

    def task(self, rank: int) -> SimpleNamespace:
        width = int((self.weights / 3) ** 0.5)
        torch.manual_seed(0)
        layers = [(nn.Linear(width, width), nn.Tanh()) for _ in range(3)]
        model = nn.Sequential(*(one for pair in layers for one in pair))
        torch.manual_seed(rank)
        data = torch.randn(64, width), torch.randint(3, (64,))
        parts = {"train_data": lambda: data, "test_data": lambda: data}
        return SimpleNamespace(model=lambda: model, batch_size=2, learning_rate=0.1, **parts)


class Meter:
    """Measures some cycles of a node, once it has mixed a few times.

    Args:
        lost_s: returns the time that has not gone into steps so far.

    Attributes:
        figures: `FIGURES` for a cycle; None until they are known.
    """

    def __init__(self, case: Case, lost_s: Callable[[Node], float]) -> None:
        self.figures: np.ndarray | None = None
        self._cycles = 60 if case.weights < 100_000 else 15
        self._lost_s = lost_s
        self._first: np.ndarray | None = None

    def look(self, node: Node) -> None:
        if self.figures is not None or node.state.mixes < _WARM_UP_MIXES:
            return
        timed_s = node.pace.work.seconds + node.learner.cues.work.seconds
        now = np.array([node.progress.cycles, node.state.mixes, timed_s, self._lost_s(node)])
        self._first = now if self._first is None else self._first
        cycles, *totals = now - self._first
        if cycles >= self._cycles:
            self.figures = np.array(totals) * (1, 1000, 1000) / cycles


def _train(task: Any, is_over: Callable[[Node], bool], **options: Any) -> None:
    model, (x, y) = task.model(), task.train_data()
    optimizer = torch.optim.SGD(model.parameters(), lr=task.learning_rate)
    with p2pfl.join("costs", model, optimizer, quiet=True, **options) as swarm:
        while not is_over(swarm._session.thread.node):
            rows = torch.randint(len(y), (task.batch_size,))
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
            optimizer.step()
            swarm.step()


def _real_node(case: Case, rank: int, options: dict[str, Any], results: Any) -> None:
    """Run until the process is killed, since the other node may still be measuring."""
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)  # that the other node does not listen yet
    task, began, stepping_s = case.task(rank), 0.0, 0.0

    def before_step(model: nn.Module, _: object) -> None:
        nonlocal began
        began = time.thread_time()
        Event().wait(case.step_s)

    def after_step(*_: object) -> None:
        nonlocal stepping_s
        stepping_s += time.thread_time() - began

    task.model().register_forward_pre_hook(before_step)
    register_optimizer_step_post_hook(after_step)
    meter = Meter(case, lambda _: time.process_time() - stepping_s)

    def look(node: Node) -> bool:
        if meter.figures is None:
            meter.look(node)
            if meter.figures is not None:
                results.put(meter.figures)
        return False

    async def run_task() -> None:
        async with p2pfl.start_node("costs", task=task, **options) as running:
            while not look(running.node):
                await asyncio.sleep(_POLL_S)

    if case.is_loop:
        _train(task, look, **options)
    else:
        asyncio.run(run_task())


def real(case: Case) -> np.ndarray:
    """Return the mean `FIGURES` of two processes."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "torch._dynamo"])
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        ports = [one.getsockname()[1] for one in (a, b)]
    common = {"key": SwarmKey.new().text, "bind": "127.0.0.1", "mdns": False, **case.options}
    results = context.Queue()
    with ExitStack() as stack:
        for rank, port in enumerate(ports):
            own = {"name": f"n{rank}", "port": port, "peers": [f"127.0.0.1:{ports[1 - rank]}"]}
            own["state_dir"] = stack.enter_context(TemporaryDirectory())
            process = context.Process(target=_real_node, args=(case, rank, common | own, results))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        return np.mean([results.get(timeout=_TIMEOUT_S) for _ in ports], axis=0)


def simulated(case: Case) -> np.ndarray:
    """Return the mean `FIGURES` of two simulated nodes."""
    tasks = [case.task(rank) for rank in range(2)]
    learners = [
        None if case.is_loop else build_learner(task_in_memory(task), swarm="costs", seed=rank)
        for rank, task in enumerate(tasks)
    ]
    world = World(
        seed=0,
        names=("n0", "n1"),
        config=NodeConfig.model_validate(case.options),
        learner=None,
        step_s=[case.step_s] * 2,
        jitter=0.1,
        recorder=SimpleNamespace(record=lambda *_: None, on_down=lambda _: None),
        is_stepwise=True,
    )

    meters = [
        Meter(case, lambda _, host=host: host.process.device.overhead.lost_s)
        for host in world.hosts
    ]

    def loop(rank: int) -> None:
        with ExitStack() as exits:
            RUNTIME.set(runtime_of(world, world.hosts[rank], exits))
            _train(tasks[rank], lambda node: is_over(rank, node), name=f"n{rank}", **case.options)

    def is_over(rank: int, node: Node) -> bool:
        meters[rank].look(node)
        return all(meter.figures is not None for meter in meters)

    async def run(rank: int) -> None:
        if case.is_loop:
            await in_thread(loop, rank)
            return
        world.start(host := world.hosts[rank], Program(learners[rank]))
        while not is_over(rank, host.node):
            await asyncio.sleep(_POLL_S)

    world.play(lambda: asyncio.gather(run(0), run(1)))
    return np.mean([meter.figures for meter in meters], axis=0)
