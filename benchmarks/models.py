"""What a node costs a large model, against a plain training loop in the same run.

    python benchmarks/models.py [--json]

Steps per second of a loop with 10M weights, joined to a peer and not. `memory.py` has the memory.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import numpy as np
import torch
from _shared.report import run_parts
from torch import nn

import p2pfl
from p2pfl.learning.datasets import digits

Rows = list[dict[str, Any]]
LOCAL = {"bind": "127.0.0.1", "mdns": False}
SPAWN = multiprocessing.get_context("spawn")
BLOCKS = 6


def wide(width: int) -> nn.Module:
    """About 10 x width^2 weights."""
    layers = [part for _ in range(10) for part in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(nn.Linear(64, width), *layers, nn.Linear(width, 10))


def plain_loop(width: int) -> tuple[nn.Module, torch.optim.Optimizer, Callable[[], None]]:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    module, (x, y) = wide(width), map(torch.tensor, digits().train)
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-5)

    def step() -> None:
        rows = torch.randint(len(y), (32,))
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(x[rows]), y[rows]).backward()
        optimizer.step()

    return module, optimizer, step


def peer(pipe: Any, folder: str) -> None:
    """Stands in for another device: it exchanges every second, and leaves the processor alone."""
    swarm = p2pfl.join("loop", plain_loop(1000)[0], state_dir=folder, quiet=True, **LOCAL)
    pipe.send(swarm.address)
    while pipe.recv():
        while not pipe.poll(1.0):
            swarm.step()
        pipe.recv()


def loop() -> Rows:
    """Blocks of 4 s with and without `swarm.step()` take turns, since a machine's speed drifts."""

    def block(step: Callable[[], None], after: Callable[[], None]) -> tuple[float, float]:
        began, steps, inside = time.perf_counter(), 0, 0.0
        while (seconds := time.perf_counter() - began) < 4:
            step()
            before = time.perf_counter()
            after()
            steps, inside = steps + 1, inside + time.perf_counter() - before
        return steps / seconds, inside / seconds

    with tempfile.TemporaryDirectory() as folder:
        pipe, theirs = SPAWN.Pipe()
        other = SPAWN.Process(target=peer, args=(theirs, f"{folder}/peer"), daemon=True)
        other.start()
        module, optimizer, step = plain_loop(1000)
        options = {"state_dir": f"{folder}/own", "peers": [pipe.recv()], **LOCAL}
        with p2pfl.join("loop", module, optimizer, quiet=True, **options) as swarm:
            pairs = []
            for _ in range(1 + BLOCKS):
                plain, _ = block(step, lambda: None)
                pipe.send(True)
                pairs.append((plain, *block(step, swarm.step)))
                pipe.send(False)
            plain, joined, inside = np.array(pairs[1:]).T
            flows = sum(end.get("flow", 0) for end in swarm.status()["exchanges"].values())
        pipe.send(False)
        other.join()
    ratio = {"ratio": median(joined / plain), "sd of blocks": np.std(joined / plain)}
    cost = {"% in swarm.step()": 100 * inside.mean(), "exchanges": flows}
    return [{"plain steps/s": plain.mean(), **ratio, **cost}]


if __name__ == "__main__":
    run_parts(__doc__, (loop,), packages=("numpy", "torch"))
