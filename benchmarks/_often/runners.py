"""The runners of often.py. Each returns a curve of seconds and accuracies, and what it has cost."""

from __future__ import annotations

import logging
import multiprocessing
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, patch

import _shared.line
import numpy as np
import torch
from _often.work import RECIPE
from _recipes.cases import Case
from _recipes.processes import free_ports, node_options
from _recipes.script import Script
from _recipes.work import RECIPES
from _shared.results import join_options
from _shared.rounding import in_one_byte
from safetensors.torch import load_file
from torch import Tensor

import p2pfl
from p2pfl import testing

DEVICES, MBIT, BATCH_SIZE, POINTS = 3, 20, 16, 5
RECIPES["resnet18"] = RECIPE

Figures = dict[str, Any]


class Plan(NamedTuple):
    """What all runners have in common; `step_s` is a plain step while all devices train."""

    seconds: float
    rate: float
    seed: int
    step_s: float = 0.0
    keys: str = ""

    @property
    def options(self) -> dict[str, Any]:
        return join_options(self.keys.split())

    @property
    def case(self) -> Case:
        return Case("resnet18", self.rate, BATCH_SIZE, 100_000, 1, (1,) * DEVICES, skew=1)

    @property
    def moments(self) -> list[float]:
        return [self.seconds * (point + 1) / POINTS for point in range(POINTS)]


class Device(Script):
    """Keeps copies of the models that it is served, since scoring would hold up the run."""

    def __init__(self, plan: Plan, rank: int) -> None:
        super().__init__(plan.case, plan.seed, rank)
        self.plan, self.rows = plan, iter(self.loader)
        self.kept: list[tuple[float, list[Tensor]]] = []

    def keep(self, seconds: float) -> None:
        self.kept.append((seconds, [one.clone() for one in self.values()]))

    def curve(self) -> list[tuple[float, float]]:
        """This overwrites the model."""
        points = []
        for seconds, values in self.kept:
            for one, kept in zip(self.values(), values, strict=True):
                one.copy_(kept)
            points.append((seconds, self.score()["accuracy"]))
        return points

    def train_in(self, swarm: p2pfl.Swarm, *, by_epochs: bool) -> Figures:
        """Train for the plan's seconds, and close the swarm; the last copy is the final model.

        `mixed` would first wait for some exchanges, and so change the run that it is to observe.
        """
        plan, thread = self.plan, swarm._session.thread
        clock = thread.node.clock  # virtual in the simulator
        began, moments, links, steps, waited_s = clock(), plan.moments, [], 0, 0.0
        initiator = thread.node.initiator
        sent = initiator._exchange_part = AsyncMock(wraps=initiator._exchange_part)
        count = 2 * round(plan.seconds / plan.step_s)  # so that the time is up first
        for _ in swarm.steps(count, wait_for=DEVICES) if by_epochs else range(sys.maxsize):
            swarm.step(self.step(*next(self.rows)))
            steps += 1
            now = clock() - began
            if now >= moments[0]:
                with patch.object(thread, "exchange", AsyncMock()), swarm.mixed():
                    self.keep(clock() - began)
                waited_s += clock() - began - now
                links.append([one["link"] for one in swarm.status()["members"] if one["link"]])
                if not (moments := moments[1:]):
                    break
        status, kinds = swarm.status(), [call.args[1] for call in sent.await_args_list]
        swarm.close()
        self.keep(clock() - began)
        noted = {"waited_s": waited_s, "links": links, "status": status}
        return {"steps": steps, "kinds": kinds, **noted}


def _merged(devices: list[Figures], *, by_epochs: bool = False) -> Figures:
    """Return the devices' means; what they have noted is kept for a closer look."""
    *curve, final = np.mean([one["curve"] for one in devices], axis=0).tolist()
    steps = fmean(one["steps"] for one in devices)
    figures = {"curve": curve, "final": final, "steps": steps, "devices": devices}
    figures["worst final"] = min(one["curve"][-1][1] for one in devices)
    if by_epochs:
        return figures
    return figures | {
        "cycles": fmean(one["status"]["cycles"] for one in devices),
        "kinds": Counter(kind for one in devices for kind in one["kinds"]),
    }


def _in_processes(work: Callable[[int, Callable[[], object]], Any]) -> list[Any]:
    """Call `work` with each rank and a barrier; a process that fails ends the others."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(DEVICES)
    with TemporaryDirectory() as folder:

        def main(rank: int) -> None:
            torch.save(work(rank, barrier.wait), f"{folder}/{rank}")

        torch.multiprocessing.start_processes(main, (), DEVICES, start_method="fork")
        return [torch.load(f"{folder}/{rank}") for rank in range(DEVICES)]


def plain_step_s(plan: Plan, steps: int = 40) -> float:
    """Time the devices' steps side by side, without a node."""

    def work(rank: int, meet: Callable[[], object]) -> float:
        device = Device(plan, rank)
        device.step(*next(device.rows))
        meet()
        began = time.perf_counter()
        for _ in range(steps):
            device.step(*next(device.rows))
        return (time.perf_counter() - began) / steps

    return max(_in_processes(work))


def real(plan: Plan, *, by_epochs: bool = False) -> Figures:
    """Call `_recipes.processes.prepare` first."""
    torch.set_num_threads(1)
    logging.getLogger("p2pfl").setLevel(logging.WARNING)
    scorer, ports = Device(plan, 0), free_ports(DEVICES)

    def work(rank: int, meet: Callable[[], object]) -> Figures:
        device, options = Device(plan, rank), node_options(rank, ports, folder) | plan.options
        meet()
        with p2pfl.join("often", device.model, device.optimizer, **options) as swarm:
            meet()
            figures = device.train_in(swarm, by_epochs=by_epochs)
        meet()
        return figures | {"curve": device.curve()}

    _shared.line.limit(MBIT)
    before = _shared.line.carried_bytes()
    with TemporaryDirectory() as folder:
        figures = _merged(_in_processes(work), by_epochs=by_epochs)
        figures["MB"] = (_shared.line.carried_bytes() - before) / 1e6
        file = f"{folder}/model.safetensors"
        command = [sys.executable, "-m", "p2pfl", "export", f"{folder}/0", file]
        subprocess.run(command, cwd=Path(p2pfl.__file__).parents[1], check=True, stdout=sys.stderr)
        scorer.model.load_state_dict(load_file(file))
    return figures | {"exported": scorer.score()["accuracy"], "version": p2pfl.__version__}


def simulated(plan: Plan) -> Figures:
    """Where devices share cores, the work of their nodes takes as much longer as their steps."""
    devices = [Device(plan, rank) for rank in range(DEVICES)]

    def program(rank: int, world_size: int) -> Figures:
        device = devices[rank]
        with p2pfl.join(
            "often", device.model, device.optimizer, quiet=True, **plan.options
        ) as swarm:
            return device.train_in(swarm, by_epochs=False)

    overhead = max(DEVICES / len(os.sched_getaffinity(0)), 1)
    nodes = testing.Swarm(
        program,
        nodes=DEVICES,
        seed=plan.seed,
        compute={"step_s": plan.step_s, "overhead": overhead},
        network={"shared_bytes_per_s": MBIT * 125e3},
        measure={"samples": 2},  # its own samples are not used
    )
    nodes.run()
    both = zip(nodes.results.values(), devices, strict=True)
    figures = _merged([noted | {"curve": device.curve()} for noted, device in both])
    return figures | {"MB": sum(nodes.sent_bytes.values()) / 1e6}


def fedavg(plan: Plan, rounds: int) -> Figures:
    """The first device is the server too; changes travel at one byte a weight, without headers."""
    first, *_ = devices = [Device(plan, rank) for rank in range(DEVICES)]
    round_bytes = 2 * (DEVICES - 1) * sum(one.numel() for one in first.values())
    line_s = round_bytes / (MBIT * 125e3)
    rounds = rounds or max(round(plan.seconds / line_s * 2 / 3), 1)
    if (steps := int((plan.seconds / rounds - line_s) / plan.step_s)) < 1:
        sys.exit(f"FedAvg needs over {rounds * line_s:.0f} seconds for {rounds} rounds; allow more")

    def sent(new: Tensor, old: Tensor) -> Tensor:
        return old + torch.from_numpy(in_one_byte((new - old).numpy()))

    for done in range(1, rounds + 1):
        before = [one.clone() for one in first.values()]
        for device in devices:
            for _ in range(steps):
                device.step(*next(device.rows))
        for old, *copies in zip(before, *(one.values() for one in devices), strict=True):
            new = torch.stack([sent(one, old) for one in copies]).mean(0)
            # a rounded variance could be negative, so vectors go exactly
            new = sent(new, old) if old.ndim > 1 else torch.stack(copies).mean(0)
            for copy in copies:
                copy.copy_(new)
        first.keep(done * plan.seconds / rounds)
    curve = first.curve()
    costs = {"steps": rounds * steps, "cycles": rounds, "MB": rounds * round_bytes / 1e6}
    return {"curve": curve, "final": curve[-1], **costs}


def pooled(plan: Plan) -> Figures:
    """One machine takes a batch of every device in each step, in the time of one."""
    first, *_ = devices = [Device(plan, rank) for rank in range(DEVICES)]
    steps = round(plan.seconds / plan.step_s / POINTS)
    for moment in plan.moments:
        for _ in range(steps):
            first.step(*map(torch.cat, zip(*(next(one.rows) for one in devices), strict=True)))
        first.keep(moment)
    curve = first.curve()
    return {"curve": curve, "final": curve[-1], "steps": POINTS * steps}
