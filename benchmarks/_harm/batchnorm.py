"""Draws a task file or a loop with BatchNorm, its data and its swarm, and runs it in gossip."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from _harm.gossip_draws import CYCLE_S, GossipDraw, draw_long
from _harm.gossip_runs import as_raw_columns, dealt_rows, scenario_of, scores_of, task_of
from _harm.gossip_torch import loop_of
from _shared.results import Figures
from torch import nn

_STEPS = 3600
"""Of all devices together, which bounds the cost of a draw."""


class NormDraw(NamedTuple):
    """BatchNorm follows each hidden layer of the model of `swarm`.

    Attributes:
        inputs: with "cameras", each device has its own brightness and contrast. "raw columns" each
            have a scale of 5 to 40, and a mean of up to 2,000.
        momentum: of the running statistics; None averages all batches.
        bytes_per_s: of each device's line; 0 for no limit.
    """

    swarm: GossipDraw
    inputs: str
    momentum: float | None
    bytes_per_s: float

    def __str__(self) -> str:
        line = f"lines of {self.bytes_per_s / 1e3:g} kB/s" if self.bytes_per_s else ""
        words = f"{self.swarm}; BatchNorm with momentum {self.momentum}", self.inputs, line
        return ", ".join(filter(None, words))


def draw_norms(number: int) -> NormDraw:
    """Return the draw with this number; a choice that stands twice is twice as likely."""
    swarm, rng = draw_long(number), np.random.default_rng([number, 3])

    def pick(*choices: Any) -> Any:
        return choices[rng.integers(len(choices))]

    devices, cycles = pick(2, 3, 4, 4, 6), pick(30, 70, 120, 200, 200, 300)
    fewest = f"classes:{-(-10 // devices)}"
    swarm = swarm._replace(
        framework="loop" if swarm.framework == "loop" else "torch",
        depth=swarm.depth if swarm.is_convnet else pick(1, 2, 2, 5),
        batch_size=pick(4, 8, 16, 32, 32),
        devices=devices,
        split=pick("iid", "iid", "dirichlet:0.3", fewest),
        cycles=cycles,
        step_s=max(swarm.step_s, round(cycles * CYCLE_S * devices / _STEPS, 3)),
    )
    inputs = pick("", "cameras", "" if swarm.is_convnet else "raw columns")
    return NormDraw(swarm, inputs, pick(0.1, 0.1, 0.1, 0.03, 0.01), pick(0, 0, 0, 1e6, 1e5, 2e4))


def _with_batchnorm(model: Callable[[], nn.Sequential], momentum: float | None) -> nn.Module:
    layers: list[nn.Module] = []
    for one in model():
        if isinstance(one, nn.ReLU):
            kind = nn.BatchNorm1d if isinstance(layers[-1], nn.Linear) else nn.BatchNorm2d
            layers.append(kind(len(layers[-1].weight), momentum=momentum))
        layers.append(one)
    return nn.Sequential(*layers)


def _seen(draw: NormDraw, x: np.ndarray, owners: np.ndarray) -> np.ndarray:
    if draw.inputs == "cameras":
        level = np.linspace(-1, 1, draw.swarm.devices, dtype=np.float32)[owners, None]
        return x * (1 + level / 2) + level
    if draw.inputs == "raw columns":
        return as_raw_columns(x)
    return x


def with_norms(draw: NormDraw, seed: int, keys: Sequence[str]) -> Figures:
    """Return the figures of `gossip_runs.gossip`; the test data are those of all cameras."""
    swarm, task = draw.swarm, task_of(draw.swarm)
    (x, y), (test_x, test_y), dealt = task.train_data, task.test_data, dealt_rows(swarm, seed)
    owners = np.empty(len(y), np.int64)
    for device, rows in enumerate(dealt):
        owners[rows] = device
    task.train_data = _seen(draw, x, owners), y
    task.test_data = _seen(draw, test_x, np.arange(len(test_y)) % swarm.devices), test_y
    task.model = partial(_with_batchnorm, task.model, draw.momentum)
    arguments = scenario_of(swarm, seed, keys) | {"duration": {"seconds": swarm.cycles * CYCLE_S}}
    if swarm.framework == "loop":
        arguments["program"] = loop_of(swarm, task, dealt, seed)
    else:
        task.owners = lambda: owners
        arguments["task"] = {"name": task, "partition": "owners"}
    if rate := draw.bytes_per_s:
        arguments["network"] = {"up_bytes_per_s": rate, "down_bytes_per_s": rate}
    return scores_of(arguments, is_regression=swarm.is_regression)
