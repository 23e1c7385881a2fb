"""The torch side of a drawn swarm: its model, optimizer and schedule, as a task or as a loop."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count, pairwise
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from _harm.gossip_draws import GossipDraw
from torch import nn, optim
from torch.optim import lr_scheduler

import p2pfl

WIDTH = 32
_REPORTS = 25
_OPTIMIZERS = {
    "sgd": partial(optim.SGD, fused=True),
    "momentum": partial(optim.SGD, momentum=0.9, fused=True),
    "adam": partial(optim.Adam, fused=True),
    "adamw": partial(optim.AdamW, fused=True),
    "rmsprop": optim.RMSprop,
}


class _Transformer(nn.Module):
    def __init__(self, outputs: int) -> None:
        super().__init__()
        self.embedding = nn.Linear(28, WIDTH)
        self.positions = nn.Parameter(torch.zeros(7, WIDTH))
        self.encoder = nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, dropout=0, batch_first=True)
        self.head = nn.Linear(WIDTH, outputs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.encoder(self.embedding(x.view(-1, 7, 28)) + self.positions).mean(1))


def _model(draw: GossipDraw) -> nn.Module:
    if draw.is_transformer:
        return _Transformer(1 if draw.is_regression else 10)
    layers: list[nn.Module] = []
    if draw.is_convnet:
        layers += [nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 8, 3, 2, 1), nn.ReLU()]
        layers += [nn.Conv2d(8, 16, 3, 2, 1), nn.ReLU(), nn.Flatten()]
    inputs = 256 if draw.is_convnet else 196
    for pair in pairwise([inputs, *[WIDTH] * draw.depth, 1 if draw.is_regression else 10]):
        layers += [nn.Linear(*pair), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def _scheduler(draw: GossipDraw, optimizer: optim.Optimizer) -> lr_scheduler.LRScheduler:
    steps = round(1.1 * draw.steps)  # so that it outlasts the run
    if draw.schedule == "one-cycle":
        return lr_scheduler.OneCycleLR(optimizer, draw.rate, steps)
    if draw.schedule == "cosine":
        return lr_scheduler.CosineAnnealingLR(optimizer, steps)
    return lr_scheduler.MultiStepLR(optimizer, [steps // 2, 3 * steps // 4], gamma=0.3)


def torch_parts(draw: GossipDraw) -> dict[str, Any]:
    """Return the names that a task file defines for them."""
    if draw.framework == "batched":
        return {"model": partial(_model, draw), "learning_rate": draw.rate}
    if draw.optimizer in ("sgd", "momentum"):
        draw = draw._replace(rate=draw.rate / draw.loss_scale)
    make = _OPTIMIZERS[draw.optimizer]
    parts = {
        "model": partial(_model, draw),
        "optimizer": lambda parameters: make(parameters, lr=draw.rate),
    }
    if draw.schedule != "constant":
        parts["scheduler"] = lambda optimizer: _scheduler(draw, optimizer)
    return parts


def loop_of(
    draw: GossipDraw,
    task: SimpleNamespace,
    shards: list[np.ndarray],
    seed: int,
    report_every: int = 0,
) -> Callable[[int, int], None]:
    """Return a script that trains the task's model without end, and reports the swarm's score."""
    x, y, test_x, test_y = map(torch.tensor, (*task.train_data, *task.test_data))
    loss_of = nn.functional.mse_loss if draw.is_regression else nn.functional.cross_entropy

    @torch.no_grad()
    def report(swarm: p2pfl.Swarm, model: nn.Module) -> None:
        with swarm.mixed():
            outputs = model.eval()(test_x)
            accuracy = None if draw.is_regression else (outputs.argmax(1) == test_y).double().mean()
            swarm.report(accuracy, loss_of(outputs, test_y))
        model.train()

    def program(rank: int, world_size: int) -> None:
        torch.manual_seed(seed)
        rng = np.random.default_rng([seed, rank])
        model = task.model()
        optimizer = task.optimizer(model.parameters())
        scheduler = task.scheduler(optimizer) if hasattr(task, "scheduler") else None
        with p2pfl.join("drawn", model, optimizer, samples=len(shards[rank]), quiet=True) as swarm:
            for step in count(1):
                rows = rng.choice(shards[rank], draw.batch_size)
                optimizer.zero_grad()
                loss = draw.loss_scale * loss_of(model(x[rows]), y[rows])
                loss.backward()
                optimizer.step()
                if scheduler is not None and step < draw.steps:
                    scheduler.step()
                swarm.step(loss if draw.gives_loss else None)
                if step % (report_every or draw.steps // _REPORTS) == 0:
                    report(swarm, model)

    return program
