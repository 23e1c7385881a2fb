"""What the devices of the race train: data, models, optimizers and a schedule."""

from __future__ import annotations

import asyncio
import gzip
import math
import re
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.learning.loaded_task import LoadedTask
from p2pfl.learning.numpy_learner import MLP, NumpyLearner
from p2pfl.learning.task import Task
from p2pfl.ports import Update

if TYPE_CHECKING:
    from torch import nn

FORTUNES = Path("/usr/share/games/fortunes")
TOPICS = "cookie", "computers", "songs-poems", "definitions", "people", "science"
_LETTERS = " abcdefghijklmnopqrstuvwxyz.,'"
_CONTEXT = 12
_HELD_OUT = 4000

Rows = tuple[NDArray[Any], NDArray[np.int64]]


@cache
def images(folder: Path, split: str) -> Rows:
    """Read a split of Fashion-MNIST, shrunk to 14 x 14 and standardised."""
    raw = gzip.decompress((folder / f"{split}-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress((folder / f"{split}-labels-idx1-ubyte.gz").read_bytes())
    pixels = np.frombuffer(raw, np.uint8, offset=16).reshape(-1, 28, 28)
    corners = [pixels[:, row::2, column::2] for row in (0, 1) for column in (0, 1)]
    x = np.mean(corners, axis=0, dtype=np.float32).reshape(-1, 196)
    return (x - 73) / 90, np.frombuffer(labels, np.uint8, offset=8).astype(np.int64)


@cache
def texts() -> tuple[list[Rows], Rows]:
    """Return letters with their successors: a shard for each topic, and the ends of all."""
    shards, ends = [], []
    for topic in TOPICS:
        text = re.sub(r"[^a-z.,']+", " ", (FORTUNES / topic).read_text("latin-1").lower())
        codes = np.array([_LETTERS.index(letter) for letter in text])
        windows = np.lib.stride_tricks.sliding_window_view(codes, _CONTEXT + 1)
        shards.append(windows[: -_HELD_OUT - _CONTEXT])
        ends.append(windows[-_HELD_OUT:])
    test = np.random.default_rng(0).permutation(np.concatenate(ends))
    *train, held_out = [(rows[:, :-1].copy(), rows[:, -1].copy()) for rows in (*shards, test)]
    return train, held_out


def task(model: str, optimizer: str, learning_rate: float, test: Rows) -> Task:
    """Its training data only tell the shapes; each learner gets its own."""
    new = partial(Task, name="race", train_data=lambda: test, test_data=lambda: test, batch_size=32)
    if (model, optimizer) == ("perceptron", "SGD"):
        return new(model=lambda: MLP(196, 64, 10), learning_rate=learning_rate)
    from torch import optim

    kind = {
        "heavy ball": partial(optim.SGD, momentum=0.9, weight_decay=5e-4),
        "Adam": optim.Adam,
        "AdamW": optim.AdamW,
    }[optimizer]
    return new(model=lambda: _module(model), optimizer=lambda own: kind(own, learning_rate))


def _module(model: str) -> nn.Module:
    from torch import nn

    def convolution(inputs: int, outputs: int) -> list[nn.Module]:
        return [nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU()]

    def dense(inputs: int) -> list[nn.Module]:
        return [nn.Linear(inputs, 96), nn.LayerNorm(96), nn.GELU()]

    if model == "perceptron":
        return nn.Sequential(nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 10))
    if model == "convnet":
        features = [nn.Unflatten(1, (1, 14, 14)), *convolution(1, 16), *convolution(16, 32)]
        return nn.Sequential(*features, nn.Flatten(), nn.Linear(512, 10))
    features = [nn.Embedding(len(_LETTERS), 16), nn.Flatten(), *dense(16 * _CONTEXT), *dense(96)]
    return nn.Sequential(*features, nn.Linear(96, len(_LETTERS)))


class Annealed(NumpyLearner):
    """Its rate follows a cosine by the clock, so that it ends with the race for every runner."""

    def __init__(self, parts: LoadedTask, train: Rows, seed: int, *, seconds: float) -> None:
        super().__init__(parts, train, seed)
        self._peak, self.seconds = parts.task.rate, seconds

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        done = min(asyncio.get_running_loop().time() / self.seconds, 1)
        rate = self._peak * math.cos(math.pi / 2 * done) ** 2
        self._task = replace(self._task, learning_rate=rate)
        return super().step(weights, steps, momentum)
