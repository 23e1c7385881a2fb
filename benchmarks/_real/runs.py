"""Trains one of the board's real models: by gossip, by epochs, pooled or alone.

A swarm's members are the user's own loops in the simulator, and share one line. Its score is the
mean over the models that they hold when they have closed.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from statistics import fmean
from typing import Any

import numpy as np
import torch
from _real.data import Split
from _real.models import Recipe, Training
from _shared.results import Figures

import p2pfl
from p2pfl.testing import Swarm

STEP_S = 0.03


def _member(
    rank: int,
    world_size: int,
    *,
    recipe: Recipe,
    split: Split,
    seed: int,
    device: str,
    by_epochs: bool,
    options: Mapping[str, Any],
) -> Figures:
    torch.manual_seed(seed)
    training, rng = Training(recipe, device), np.random.default_rng([seed, rank])
    rows, began = split.members[rank], time.monotonic()
    with p2pfl.join(
        "board", training.model, training.optimizer, samples=len(rows[1]), quiet=True, **options
    ) as swarm:
        if by_epochs:
            for _ in swarm.steps(recipe.steps, each_step=training.schedule, wait_for=world_size):
                swarm.step(training.step([rows], rng))
        else:
            for _ in range(recipe.steps):
                loss = training.step([rows], rng)
                training.schedule.step()
                swarm.step(loss)
    return training.scores(split.test) | {"seconds": time.monotonic() - began}


def in_swarm(
    recipe: Recipe,
    members: int,
    bytes_per_s: float,
    seed: int,
    device: str,
    *,
    by_epochs: bool,
    options: Mapping[str, Any],
) -> Figures:
    """Train in a swarm whose nodes have these options of `p2pfl.join`."""
    arguments = {"recipe": recipe, "split": recipe.data(members), "seed": seed, "device": device}
    swarm = Swarm(
        _member,
        members,
        seed,
        compute={"step_s": STEP_S},
        network={"shared_bytes_per_s": bytes_per_s},
        arguments=arguments | {"by_epochs": by_epochs, "options": options},
    )
    swarm.run()
    results = list(swarm.results.values())
    figures = {name: fmean(one[name] for one in results) for name in results[0]}
    return figures | {"MB": float(np.nansum(np.nanmax(swarm.trace.sent, axis=0))) / 1e6}


def on_one_machine(
    recipe: Recipe, members: int, seed: int, device: str, *, is_pooled: bool
) -> Figures:
    """Train on a batch of every member in each step, or on those of one member alone."""
    torch.manual_seed(seed)
    training, rng = Training(recipe, device), np.random.default_rng(seed)
    split = recipe.data(members)
    rows = split.members if is_pooled else [split.members[seed % members]]
    for _ in range(recipe.steps):
        training.step(rows, rng)
        training.schedule.step()
    return training.scores(split.test)
