"""Draws the swarms of `harm.py --mode long`: usual ones, and those at the edge of what trains."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from _harm.batchnorm import NormDraw, draw_norms, with_norms
from _harm.gossip_draws import CYCLE_S, GossipDraw, draw_long
from _harm.gossip_runs import gossip
from _shared.results import Figures

_HIGH_RATES = {
    "sgd": (0.1, 0.2, 0.3, 0.3, 0.4),
    "momentum": (0.01, 0.03, 0.05),
    "adam": (0.003, 0.01, 0.02),
}
"""Up to those that plain averaging just bears in a deep network with small batches."""
_BATCHED_STEPS, _TORCH_STEPS, _TRANSFORMER_STEPS = 24_000, 5000, 1800
"""Of all devices together; they bound the cost of a draw."""


def draw_wide(number: int) -> GossipDraw | NormDraw:
    """Return the draw with this number; a choice that stands twice is twice as likely."""
    draw, rng = draw_long(number), np.random.default_rng([number, 4])

    def pick(*choices: Any) -> Any:
        return choices[rng.integers(len(choices))]

    kind = pick(*["usual", "deep", "deep", "batchnorm"] * 3, "usual", "raw columns", "transformer")
    if kind == "batchnorm":
        norms = draw_norms(number)._replace(momentum=pick(0.1, 0.1, 0.1, 0.3, 0.01, None))
        is_raw = not norms.swarm.is_convnet and pick(True, False, False)
        return norms._replace(inputs="raw columns") if is_raw else norms
    steps = _TORCH_STEPS
    plain = {"is_convnet": False, "framework": pick("torch", "torch", "loop")}
    if kind == "deep":
        optimizer, devices = (
            pick("sgd", "sgd", "sgd", "sgd", "momentum", "adam"),
            pick(4, 6, 10, 10),
        )
        draw = draw._replace(**plain, optimizer=optimizer, rate=pick(*_HIGH_RATES[optimizer]))
        draw = draw._replace(depth=pick(3, 6, 6), batch_size=pick(8, 8, 16), devices=devices)
        draw = draw._replace(split=pick("iid", "iid", "dirichlet:0.3", "classes:3"))
        if optimizer == "sgd" and (framework := pick("numpy", "batched", "batched", "")):
            draw = draw._replace(framework=framework, is_regression=False, schedule="constant")
            draw, steps = draw._replace(step_s=0.005), _BATCHED_STEPS
    elif kind == "raw columns":
        draw = draw._replace(**plain, optimizer="adam", rate=pick(0.0001, 0.0003, 0.001))
        draw = draw._replace(has_raw_columns=True, is_regression=False)
    elif kind == "transformer":
        draw = draw._replace(**plain, optimizer="adamw", rate=pick(0.001, 0.003, 0.01))
        draw, steps = draw._replace(is_transformer=True, depth=0), _TRANSFORMER_STEPS
    if draw.framework == "loop":
        draw = draw._replace(loss_scale=pick(1, 1, 0.01, 100), gives_loss=pick(True, False))
    if draw.framework == "numpy" and kind == "usual":
        return draw._replace(cycles=min(draw.cycles, round(1200 / draw.devices)))
    steps //= 2 if draw.is_convnet else 1
    cycles = pick(80, 120, 160)
    step_s = max(draw.step_s, round(cycles * CYCLE_S * draw.devices / steps, 3))
    return draw._replace(cycles=cycles, step_s=step_s)


def optimizer_of(draw: GossipDraw | NormDraw) -> str:
    """Return the name of its optimizer."""
    return (draw.swarm if isinstance(draw, NormDraw) else draw).optimizer


def run_wide(draw: GossipDraw | NormDraw, seed: int, keys: Sequence[str]) -> Figures:
    """Return the figures of `gossip_runs.gossip`."""
    return with_norms(draw, seed, keys) if isinstance(draw, NormDraw) else gossip(draw, seed, keys)
