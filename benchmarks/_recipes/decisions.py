"""A script of recipes.py that decides by its validation: its rate, its end, and its best file.

Each real process validates on rows of its own. There are more of them than cores, so a step is
mostly a sleep. The score is that of the worst device's file, and the seconds are those of an epoch,
since the runners stop at different ones.
"""

from __future__ import annotations

import io
import math
import time
from contextlib import nullcontext
from tempfile import TemporaryDirectory
from typing import Any

import _shared.line
import numpy as np
import torch
from _recipes.cases import Case
from _recipes.processes import free_ports, node_options
from _recipes.script import shards
from _recipes.work import RECIPES
from _shared.results import Figures
from torch import Tensor, nn
from torch.utils.data import DataLoader

import p2pfl

RUNNERS = "pooled", "mixed", "together"
_HELD_OUT = 400
_PATIENCE = 4


def _network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, 128), nn.ReLU(), nn.Linear(128, 10))


def _train(
    case: Case, runner: str, seed: int, rank: int, options: dict[str, Any]
) -> tuple[bytes, float]:
    """Return the best file, and the seconds of an epoch."""
    x, y = RECIPES[case.recipe].data().train
    size = case.epoch_steps * case.batch_size
    mine = torch.tensor(np.stack([one[: size + _HELD_OUT] for one in shards(case, seed)]))
    mine = mine if runner == "pooled" else mine[rank : rank + 1]
    loader = DataLoader(mine[:, :size].flatten(), case.batch_size * len(mine), shuffle=True)
    torch.manual_seed(seed)
    model = _network()
    optimizer = torch.optim.Adam(model.parameters(), case.rate, fused=True)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.3, patience=1)

    def loss_of(rows: Tensor) -> Tensor:
        return nn.functional.cross_entropy(model(x[rows]), y[rows].long())

    swarm = None if runner == "pooled" else p2pfl.join("recipes", model, optimizer, **options)
    epochs = (
        swarm.epochs(case.epochs, loader, wait_for=case.devices) if swarm else range(case.epochs)
    )
    best, best_epoch, began = math.inf, 0, time.perf_counter()
    for epoch in epochs:
        for rows in epoch if swarm else loader:
            optimizer.zero_grad()
            loss_of(rows).backward()
            optimizer.step()
            if swarm:
                time.sleep(case.step_s * case.slowness[rank])  # noqa: TID251 (a slower device)
                swarm.step()
        with getattr(swarm, runner, nullcontext)(), torch.no_grad():
            loss = loss_of(mine[:, size:].flatten()).item()
            if runner == "together":
                loss = swarm.mean(loss, rows=_HELD_OUT)
            if loss < best:
                best, best_epoch = loss, int(epoch)
                torch.save(model.state_dict(), file := io.BytesIO())
        plateau.step(loss)
        if epoch - best_epoch >= _PATIENCE:
            break
    # another member's stop may have cut the last epoch short
    done = swarm.progress * case.epochs if swarm else epoch + 1
    seconds = (time.perf_counter() - began) / min(done, epoch + 1)
    if swarm:
        swarm.close()
    return file.getvalue(), seconds


@torch.no_grad()
def _accuracy(case: Case, file: bytes) -> float:
    (x, y), model = RECIPES[case.recipe].data().test, _network()
    model.load_state_dict(torch.load(io.BytesIO(file)))
    return 100 * (model(x).argmax(1) == y).double().mean().item()


def measure(case: Case, runner: str, seed: int) -> Figures:
    """Call `_recipes.processes.prepare` first."""
    ports = free_ports(1 if runner == "pooled" else case.devices)
    _shared.line.limit(case.mbit)
    before, forks = _shared.line.carried_bytes(), torch.multiprocessing.get_context("fork")
    with TemporaryDirectory() as folder, forks.Pool(len(ports)) as pool:
        jobs = [
            (case, runner, seed, at, node_options(at, ports, folder)) for at in range(len(ports))
        ]
        files, seconds = zip(*pool.starmap(_train, jobs, chunksize=1), strict=True)
    return {
        "accuracy": min(_accuracy(case, file) for file in set(files)),
        "models": len(set(files)),
        "seconds": max(seconds),
        "MB": (_shared.line.carried_bytes() - before) / 1e6,
    }
