"""Runs a drawn task file in gossip, and scores the models that its nodes serve."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import numpy as np
from _board.adamw import AdamW
from _harm.gossip_draws import AWAY, GossipDraw
from _race.course import DEBIAN_DATA
from _race.work import images
from _shared.results import Figures, join_options

from p2pfl.learning.numpy_learner import MLP
from p2pfl.scenario.play import play
from p2pfl.scenario.spec import Scenario

_WIDTH = 32
_TRAIN_ROWS, _TEST_ROWS = 30_000, 1000
_SESSION_S = 12


@cache
def rows_of(split: str, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the first images of a split, and their labels."""
    x, y = images(DEBIAN_DATA, split)
    return x[:count], y[:count]


def _torch_parts(draw: GossipDraw, widths: Sequence[int]) -> dict[str, Any]:
    from torch import nn, optim

    def model() -> nn.Module:
        layers = [one for pair in pairwise(widths) for one in (nn.Linear(*pair), nn.ReLU())]
        return nn.Sequential(*layers[:-1])

    make = {
        "sgd": partial(optim.SGD, fused=True),
        "momentum": partial(optim.SGD, momentum=0.9, fused=True),
        "adam": partial(optim.Adam, fused=True),
        "adamw": partial(optim.AdamW, fused=True),
        "rmsprop": optim.RMSprop,
    }[draw.optimizer]
    return {"model": model, "optimizer": lambda parameters: make(parameters, lr=draw.rate)}


def task_of(draw: GossipDraw) -> SimpleNamespace:
    """Return the names that the task file would define."""
    widths = 196, *[_WIDTH] * draw.depth, 10
    if draw.framework == "torch":
        parts = _torch_parts(draw, widths) | {"eval_batch_size": _TEST_ROWS}
    elif draw.optimizer == "adamw":
        learner = type("DrawnAdamW", (AdamW,), {"rate": draw.rate, "batch_size": draw.batch_size})
        parts = {"model": MLP(*widths), "learner": learner}
    else:
        parts = {"model": MLP(*widths), "learning_rate": draw.rate}
    data = {"train_data": rows_of("train", _TRAIN_ROWS), "test_data": rows_of("t10k", _TEST_ROWS)}
    return SimpleNamespace(batch_size=draw.batch_size, **data, **parts)


def scenario_of(draw: GossipDraw, seed: int, keys: Sequence[str]) -> dict[str, Any]:
    """Return the arguments of its `Scenario`, with further keys of the nodes' configuration."""
    state = "kept" if draw.churn == "sleep" else "checkpoint"
    churn = {"mode": "on-off", "offline": AWAY, "session_s": _SESSION_S, "state": state}
    speeds = {"distribution": "factors", "factors": draw.slowness}
    return {
        "nodes": draw.devices,
        "seed": seed,
        "topology": draw.topology,
        "task": {"name": task_of(draw), "partition": draw.split},
        "node": join_options(keys),
        "compute": {"step_s": draw.step_s, "jitter": draw.jitter, **speeds},
        "churn": {} if draw.churn == "no churn" else churn,
        "duration": {"cycles": draw.cycles},
        "measure": {"samples": 50},
    }


def gossip(draw: GossipDraw, seed: int, keys: Sequence[str]) -> Figures:
    """Return the served models' accuracy in parts of the run, and their final l2 norm.

    "accuracy" is that of the last fifth, and "early accuracy" that of the first. "fall" is how far
    the last tenth lies below the best one.
    """
    trace = play(Scenario(**scenario_of(draw, seed, keys)))
    if trace.deaths:
        raise RuntimeError(f"nodes have exited unexpectedly: {trace.deaths}")
    served = 100 * trace.accuracy[1:]
    served = served[~np.isnan(served).all(axis=1)]  # under churn, all may be away
    tenths = [float(np.nanmean(part)) for part in np.array_split(served, 10)]
    weights = (np.concatenate([*one.values()], axis=None) for one in trace.models.values())
    return {
        "accuracy": float(np.mean(tenths[-2:])),
        "early accuracy": float(np.mean(tenths[:2])),
        "fall": max(tenths) - tenths[-1],
        "norm": float(np.mean([np.linalg.norm(one.astype(float)) for one in weights])),
    }
