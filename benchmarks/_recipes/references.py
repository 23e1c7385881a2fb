"""What one would use instead of p2pfl in recipes.py, in one process and with computed times.

These references never sleep, and have no latency and no jitter. On a line with a limit, they wait
for a ring all-reduce of float32 values. Unequal amounts of like data are first dealt out evenly, as
`DistributedSampler` does, which a swarm cannot do.
"""

from __future__ import annotations

from statistics import fmean

import torch
from _recipes.cases import Case
from _recipes.script import Script
from _shared.results import Figures

FEDAVG_STEPS = 5
"""The steps of a round, unless the line needs longer than that for an average."""


def alone(case: Case, seed: int) -> Figures:
    """The first device, which has most rows where their numbers differ."""
    script = Script(case, seed, 0)
    script.train()
    return script.score() | {"seconds": script.steps * case.step_s * case.slowness[0], "MB": 0}


def ddp(case: Case, seed: int) -> Figures:
    """A step takes a batch of every device, as under DDP with SyncBatchNorm."""
    return _synchronous(_dealt(case), seed, [case.batch_size] * case.devices)


def ddp_by_speed(case: Case, seed: int) -> Figures:
    """The same, with smaller batches on slower devices; their gradients still count equally."""
    return _synchronous(_dealt(case), seed, list(map(case.batch_by_speed, range(case.devices))))


def fedavg(case: Case, seed: int) -> Figures:
    """The models are averaged after each round, and the optimizers keep their own state."""
    scripts = [Script(_dealt(case), seed, rank) for rank in range(case.devices)]
    period = max(FEDAVG_STEPS, round(_ring_models(case) * case.line_steps))
    rounds = 0
    for step, batches in enumerate(zip(*(one.batches() for one in scripts), strict=True), 1):
        for script, (x, y) in zip(scripts, batches, strict=True):
            script.step(x, y)
        if step % period == 0 or step == scripts[0].steps:
            rounds += 1
            for same in zip(*(one.values() for one in scripts), strict=True):
                mean = torch.stack(same).mean(0)
                for one in same:
                    one.copy_(mean)
    return _figures(scripts[0], max(case.slowness), rounds)


def _synchronous(case: Case, seed: int, sizes: list[int]) -> Figures:
    first, *others = (Script(case, seed, rank, size) for rank, size in enumerate(sizes))
    weights = torch.cat([torch.full([size], fmean(sizes) / size) for size in sizes])
    for _ in range(case.epochs):
        for batches in zip(first.loader, *(one.loader for one in others), strict=True):
            x, y = map(torch.cat, zip(*batches, strict=True))
            first.step(x, y, weights)
            first.scheduler.step()
    slowest = max(size * slow for size, slow in zip(sizes, case.slowness, strict=True))
    return _figures(first, slowest / case.batch_size, first.steps)


def _dealt(case: Case) -> Case:
    return case._replace(sizes=(fmean(case.sizes),) * case.devices) if case.sizes else case


def _ring_models(case: Case) -> float:
    """Return the models that each device sends for one average."""
    return 2 * (case.devices - 1) / case.devices


def _figures(script: Script, slowness: float, averages: int) -> Figures:
    case = script.case
    models = averages * _ring_models(case)
    return script.score() | {
        "seconds": (script.steps * slowness + models * case.line_steps) * case.step_s,
        "MB": case.devices * models * script.model_bytes / 1e6,
    }


RUNNERS = {"alone": alone, "ddp": ddp, "ddp-by-speed": ddp_by_speed, "fedavg": fedavg}
