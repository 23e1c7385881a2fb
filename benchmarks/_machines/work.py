"""What the machines of two_machines.py train: data, models, and a step at each one's speed."""

from __future__ import annotations

import copy
import gzip
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

FAST, SLOW = 0, 1
OWN_SHARES = {"even": 0.5, "skewed": 0.9, "disjoint": 1.0}
"""How much a machine has of each of its five classes."""
SLOWDOWNS = {"equal": 1, "unequal": 3}
KEPT_ROWS = {"1:1": (1, 1), "3:1": (1, 1 / 3), "1:3": (1 / 3, 1)}
"""The share of its rows that the fast and the slow machine keep."""

DATA: dict[str, tuple[Tensor, Tensor]] = {}
"""By split; the machines inherit it."""


def _perceptron(first: int, second: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(784, first), nn.ReLU(), nn.Linear(first, second), nn.ReLU(), nn.Linear(second, 10)
    )


def _convnet() -> nn.Module:
    return nn.Sequential(
        nn.Unflatten(1, (1, 28, 28)),
        nn.Conv2d(1, 16, 5, stride=2, padding=2),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(32, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 7 * 7, 10),
    )


class Model(NamedTuple):
    """`target` is the accuracy to which the time is taken."""

    build: Callable[[], nn.Module]
    target: float


MODELS = {
    "large": Model(partial(_perceptron, 1024, 256), 0.85),
    "small": Model(partial(_perceptron, 256, 128), 0.86),
    "convnet": Model(_convnet, 0.86),
}


class Course(NamedTuple):
    """What the runners that are compared have in common."""

    line: str
    model: str
    classes: str
    speeds: str
    rows: str


class Settings(NamedTuple):
    """`period` is the slow machine's steps between two averagings."""

    rate: float
    batch: int
    period: int = 1


class Run(NamedTuple):
    """One runner on one course.

    Attributes:
        seconds: for which it trains.
        limit_s: until which a reference goes on while it has not reached the target.
        node: keys of a node's configuration, nested.
    """

    runner: str
    course: Course
    settings: Settings
    seed: int
    target: float
    seconds: float
    limit_s: float
    node: dict[str, Any]


def read(folder: Path, split: str) -> tuple[Tensor, Tensor]:
    images = gzip.decompress((folder / f"{split}-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress((folder / f"{split}-labels-idx1-ubyte.gz").read_bytes())
    pixels = torch.tensor(np.frombuffer(images, np.uint8, offset=16)).view(-1, 784)
    classes = torch.tensor(np.frombuffer(labels, np.uint8, offset=8))
    return pixels.float().sub_(73).div_(90), classes.long()


def _shards(course: Course) -> list[Tensor]:
    """Draw the row numbers of both machines."""
    _, y = DATA["train"]
    owners = (y >= 5) ^ (torch.rand(len(y)) > OWN_SHARES[course.classes])
    shards = []
    for rank, kept in enumerate(KEPT_ROWS[course.rows]):
        own = (owners == rank).nonzero().ravel()
        shards.append(own[: round(kept * len(own))])
    return shards


class Machine:
    """The model, the optimizer and the data of one process.

    Attributes:
        current: the machine of this process, for the task file.
    """

    current: Machine

    def __init__(self, rank: int, run: Run) -> None:
        torch.manual_seed(run.seed)
        self.rank = rank
        self.steps = 0
        self.batch_size = run.settings.batch
        self.model = MODELS[run.course.model].build()
        self.new_optimizer = partial(torch.optim.Adam, lr=run.settings.rate, fused=True)
        self.optimizer = self.new_optimizer(self.model.parameters())
        shards = _shards(run.course)
        self.rows = torch.cat(shards) if run.runner == "alone" else shards[rank]
        self._batches = self._own_batches()
        self._wasted_steps = SLOWDOWNS[run.course.speeds] - 1 if rank == SLOW else 0
        self._spare = copy.deepcopy(self.model)
        self._spares_optimizer = self.new_optimizer(self._spare.parameters())
        for _ in range(3):  # the first steps of a process are slow
            _descend(self._spare, self._spares_optimizer, *next(self._batches))

    def _own_batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        x, y = DATA["train"]
        while True:
            for rows in self.rows[torch.randperm(len(self.rows))].split(self.batch_size)[:-1]:
                yield x[rows], y[rows]

    def begin_step(self, x: Tensor, y: Tensor) -> None:
        """Count a step; the slow machine first takes others on a model that nobody uses."""
        for _ in range(self._wasted_steps):
            _descend(self._spare, self._spares_optimizer, x, y)
        self.steps += 1

    def step(self, wrapped: nn.Module | None = None) -> None:
        x, y = next(self._batches)
        self.begin_step(x, y)
        _descend(wrapped or self.model, self.optimizer, x, y)


def _descend(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor) -> None:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
