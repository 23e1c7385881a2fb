"""Runs a drawn task file or loop in gossip, and scores the models that its nodes serve."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
from _board.adamw import AdamW
from _harm.gossip_draws import AWAY, CYCLE_S, CYCLES, GossipDraw
from _race.course import DEBIAN_DATA
from _race.work import images
from _shared.results import Figures, join_options

from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.partition import parse_partition, shards
from p2pfl.scenario.play import play
from p2pfl.scenario.spec import Scenario
from p2pfl.sim.host import Presence

_WIDTH = 32
_TRAIN_ROWS, _TEST_ROWS = 30_000, 1000
_SESSION_S = 12


@cache
def rows_of(split: str, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the first images of a split, and their labels."""
    x, y = images(DEBIAN_DATA, split)
    return x[:count], y[:count]


def _regression(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the images without their lower half, and its standardised brightness."""
    is_shown = np.arange(x.shape[1]) < x.shape[1] // 2
    brightness = x[:, ~is_shown].mean(axis=1, keepdims=True)
    return x * is_shown, (brightness - brightness.mean()) / brightness.std()


def as_raw_columns(x: np.ndarray) -> np.ndarray:
    """Give each column a scale of 5 to 40, and a mean of up to 2,000."""
    scales, logs = np.random.default_rng(0).uniform((5, 1), (40, 3.3), (x.shape[1], 2)).T
    return (x * scales + 10**logs).astype(np.float32)


def task_of(draw: GossipDraw) -> SimpleNamespace:
    """Return the names that the task file would define."""
    widths = 196, *[_WIDTH] * draw.depth, 10
    if draw.framework != "numpy":
        from _harm.gossip_torch import torch_parts

        parts = torch_parts(draw) | {"eval_batch_size": _TEST_ROWS}
    elif draw.optimizer == "adamw":
        learner = type("DrawnAdamW", (AdamW,), {"rate": draw.rate, "batch_size": draw.batch_size})
        parts = {"model": MLP(*widths), "learner": learner}
    else:
        parts = {"model": MLP(*widths), "learning_rate": draw.rate}
    data = {"train_data": rows_of("train", _TRAIN_ROWS), "test_data": rows_of("t10k", _TEST_ROWS)}
    if draw.is_regression:
        data = {name: _regression(x) for name, (x, _) in data.items()}
    if draw.has_raw_columns:
        data = {name: (as_raw_columns(x), y) for name, (x, y) in data.items()}
    return SimpleNamespace(batch_size=draw.batch_size, **data, **parts)


def dealt_rows(draw: GossipDraw, seed: int) -> list[np.ndarray]:
    """Return the training rows of each device."""
    labels = rows_of("train", _TRAIN_ROWS)[1]
    return shards(labels, draw.devices, parse_partition(draw.split), seed)


def _training_of(draw: GossipDraw, seed: int) -> dict[str, Any]:
    """Return the keys of the scenario that say what is trained, and for how long."""
    task, partition, dealt = task_of(draw), draw.split, dealt_rows(draw, seed)
    if draw.framework == "loop":
        from _harm.gossip_torch import loop_of

        program = loop_of(draw, task, dealt, seed)
        return {"program": program, "duration": {"seconds": draw.cycles * CYCLE_S}}
    if draw.is_regression:  # its rows are dealt by their classes all the same
        owners = np.empty(_TRAIN_ROWS, np.int64)
        for device, rows in enumerate(dealt):
            owners[rows] = device
        task.owners, partition = lambda: owners, "owners"
    return {"task": {"name": task, "partition": partition}, "duration": {"cycles": draw.cycles}}


def scenario_of(draw: GossipDraw, seed: int, keys: Sequence[str]) -> dict[str, Any]:
    """Return the arguments of its `Scenario`, with further keys of the nodes' configuration."""
    state = "kept" if draw.churn == "sleep" else "checkpoint"
    churn = {"mode": "on-off", "offline": AWAY, "session_s": _SESSION_S, "state": state}
    speeds = {"distribution": "factors", "factors": draw.slowness}
    return {
        "nodes": draw.devices,
        "seed": seed,
        "topology": draw.topology,
        "node": join_options(keys),
        "compute": {"step_s": draw.step_s, "jitter": draw.jitter, **speeds},
        "churn": {} if draw.churn == "no churn" else churn,
        "measure": {"samples": 50 if draw.cycles >= CYCLES else 25},
        **_training_of(draw, seed),
    }


def gossip(draw: GossipDraw, seed: int, keys: Sequence[str]) -> Figures:
    """Return the served models' accuracy in parts of the run, and their final l2 norm.

    "accuracy" is that of the last fifth, and "early accuracy" that of the first. "fall" is how far
    the last tenth lies below the best one. A regression scores 100 times R², but at least 0.
    """
    return scores_of(scenario_of(draw, seed, keys), is_regression=draw.is_regression)


def scores_of(scenario: dict[str, Any], *, is_regression: bool) -> Figures:
    """Run the `Scenario` with these arguments, and return the figures of `gossip`."""
    trace = play(Scenario(**scenario))
    if trace.deaths:
        raise RuntimeError(f"nodes have exited unexpectedly: {trace.deaths}")
    served = 100 * trace.accuracy[1:]
    if is_regression:
        is_scored = trace.presence[1:] == Presence.UP
        served = np.where(is_scored, np.fmax(100 * (1 - trace.loss[1:]), 0), np.nan)
    served = served[~np.isnan(served).all(axis=1)]  # under churn, all may be away
    tenths = [float(np.nanmean(part)) for part in np.array_split(served, 10)]
    weights = [np.concatenate([*one.values()], axis=None) for one in trace.models.values()]
    return {
        "accuracy": float(np.mean(tenths[-2:])),
        "early accuracy": float(np.mean(tenths[:2])),
        "fall": max(tenths) - tenths[-1],
        "norm": float(np.mean([np.linalg.norm(one.astype(float)) for one in weights] or np.nan)),
    }
