"""p2pfl in two_machines.py. A node's clock cannot be stopped, so it is scored afterwards."""

from __future__ import annotations

import asyncio
import math
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from _machines.score import SNAPSHOT_EVERY_S, Snapshot
from _machines.work import Machine, Run

from p2pfl import Node, join, start_node
from p2pfl.core.parameters import Vector

RUNNERS = "p2pfl", "plain", "task", "task-plain"
_PORTS = 7001, 7002
_TASK_FILE = Path(__file__).with_name("task.py")


def snapshots(machine: Machine, run: Run, folder: Path) -> list[Snapshot]:
    """Train, and return the node's result at each moment."""
    rank = machine.rank
    options = {
        "swarm": f"two-machines-{run.seed}",
        "name": f"machine{rank}",
        "bind": "127.0.0.1",
        "port": _PORTS[rank],
        "peers": [f"127.0.0.1:{_PORTS[1 - rank]}"],
        "mdns": False,
        "state_dir": folder / str(rank),
        **run.node,
    }
    if run.runner.endswith("plain"):
        options["train"] = {**options.get("train", {}), "momentum": 0}
    if run.runner.startswith("task"):
        taken = asyncio.run(_train_task(machine, run, options))
    else:
        taken = _train_loop(machine, run, options)
    later = torch.tensor([one.seconds for one in taken], dtype=torch.float64)
    dist.all_reduce(later, dist.ReduceOp.MAX)
    return [one._replace(seconds=at) for one, at in zip(taken, later.tolist(), strict=True)]


def _train_loop(machine: Machine, run: Run, options: dict[str, Any]) -> list[Snapshot]:
    samples = 0 if run.course.rows == "1:1" else len(machine.rows)
    swarm = join(
        model=machine.model, optimizer=machine.optimizer, samples=samples, quiet=True, **options
    )
    thread = swarm._session.started()  # `swarm.mixed()` would add an exchange to the race
    taken, moments = [], _moments(run, thread.node)
    dist.barrier()
    began = time.perf_counter()
    for due_s, room in moments:
        while time.perf_counter() - began < due_s:
            machine.step()
            swarm.step()
        taken.append(thread.call(partial(_snapshot, thread.node, machine, began, room)))
    dist.barrier()
    swarm.close(sync=False)
    return taken


async def _train_task(machine: Machine, run: Run, options: dict[str, Any]) -> list[Snapshot]:
    Machine.current = machine
    taken = []
    async with start_node(task=str(_TASK_FILE), **{"threads": 1, **options}) as running:
        moments = _moments(run, running.node)
        dist.barrier()  # it blocks the event loop, so that neither node gets a head start
        machine.steps = 0  # the node has taken a trial step
        began = time.perf_counter()
        for due_s, room in moments:
            await asyncio.sleep(began + due_s - time.perf_counter())
            taken.append(await _snapshot(running.node, machine, began, room))
        await asyncio.to_thread(dist.barrier)
    return taken


def _moments(run: Run, node: Node) -> list[tuple[float, Vector]]:
    """Each comes with memory for its snapshot, since touching new pages would be on the clock."""
    moments = np.linspace(0, run.seconds, math.ceil(run.seconds / SNAPSHOT_EVERY_S) + 1)[1:]
    return [(due_s, np.ones(node.layout.size, np.float32)) for due_s in moments.tolist()]


async def _snapshot(node: Node, machine: Machine, began: float, room: Vector) -> Snapshot:
    seconds = time.perf_counter() - began
    room[:] = node.result(sealed=False).weights
    arrays = node.layout.views(room)
    weights = {name: torch.from_numpy(array) for name, array in arrays.items()}
    sent_bytes = node.transport.traffic.bytes_out
    return Snapshot(seconds, machine.steps, weights, node.progress.cycles, sent_bytes)
