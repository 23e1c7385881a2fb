"""What all who run the race have in common: fleets of devices, models, data and the score."""

from __future__ import annotations

import gzip
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.partition import parse_partition, shards
from p2pfl.learning.task import Task, prepare
from p2pfl.ports import Learner

DEBIAN_DATA = Path("/usr/share/datasets/fashion-mnist")
FASTEST_STEP_S = 0.005
JITTER = 0.1
SAMPLES = 60
_TEST_ROWS = 2000
_TEST_PARTS = 4

Rows = tuple[NDArray[np.float32], NDArray[np.int64]]


class Fleet(NamedTuple):
    """Some devices, and what they train.

    Attributes:
        slowest: the slowest device's step, as a multiple of the fastest's.
        lines: bytes per second each way, of the slowest and of the fastest line.
        away: the share of the time for which a device sleeps.
        session_s: how long it is awake on average.
    """

    seconds: float
    slowest: float
    lines: tuple[float, float]
    latency_s: float
    away: float = 0.0
    session_s: float = 10.0
    devices: int = 16
    model: str = "perceptron"
    partition: str = "dirichlet:0.2"


FLEETS = {
    "lan": Fleet(8, 1, (12.5e6, 12.5e6), 0.001),
    "spread": Fleet(15, 10, (12.5e6, 12.5e6), 0.001),
    "wifi": Fleet(45, 10, (110e3, 110e3), 0.01),
    "churn": Fleet(45, 10, (110e3, 110e3), 0.01, away=0.4),
    # No constant of the node is tuned on these two.
    "mobile": Fleet(30, 20, (40e3, 1e6), 0.04, away=0.2, session_s=20, devices=24),
    "convnet": Fleet(20, 10, (110e3, 110e3), 0.01, away=0.25, devices=8, model="convnet"),
}


class Sample(NamedTuple):
    """The accuracy of what users would get at one moment, and the bytes that all have sent."""

    seconds: float
    sent_bytes: float
    accuracy: float


@dataclass(frozen=True)
class Device:
    """One device; `sleeps` has the beginning and the end of each absence."""

    learner: Learner
    step_s: float
    bytes_per_s: float
    sleeps: list[tuple[float, float]]


class Course:
    """The devices of a fleet with their shards, which depend on the seed alone."""

    def __init__(self, fleet: Fleet, seed: int, learning_rate: float, data: Path) -> None:
        self.fleet, self.seed = fleet, seed
        self.moments = np.linspace(0, fleet.seconds, SAMPLES + 1)[1:]
        (x, y), (test_x, test_y) = _read(data, "train"), _read(data, "t10k")
        quarters = np.split(np.arange(_TEST_ROWS), _TEST_PARTS)
        tasks = [_task(fleet, learning_rate, (test_x[rows], test_y[rows])) for rows in quarters]
        parts = [prepare(task, f"race {seed}") for task in tasks]
        self._judges = [part.learner(part.train, 0) for part in parts]
        count = fleet.devices
        split = shards(y, count, replace(parse_partition(fleet.partition), minimum=10), seed)
        rng = np.random.default_rng([seed, 1])
        steps_s = FASTEST_STEP_S * rng.permutation(np.geomspace(1, fleet.slowest, count))
        lines = rng.permutation(np.geomspace(*fleet.lines, count))
        self.devices = [
            Device(
                parts[0].learner((x[rows], y[rows]), 100 * seed + at),
                float(steps_s[at]),
                float(lines[at]),
                _sleeps(fleet, np.random.default_rng([seed, 2, at])),
            )
            for at, rows in enumerate(split)
        ]

    def accuracy(self, models: list[Vector], turn: int) -> float:
        """Return the mean accuracy; of many models, each gets a quarter of the rows in turn."""
        if len(models) < _TEST_PARTS:
            models = [model for model in models for _ in self._judges]
        judges = self._judges
        found = [judges[at % _TEST_PARTS].evaluate(x) for at, x in enumerate(models, turn)]
        return float(np.mean([one.accuracy for one in found]))


def _sleeps(fleet: Fleet, rng: np.random.Generator) -> list[tuple[float, float]]:
    """Draw exponential sessions and absences; the share `away` of devices begins asleep."""
    if not fleet.away:
        return []
    sleeps = []
    begin = 0.01 if rng.random() < fleet.away else rng.exponential(fleet.session_s)
    while begin < fleet.seconds:
        end = begin + rng.exponential(fleet.session_s * fleet.away / (1 - fleet.away))
        sleeps.append((begin, end))
        begin = end + rng.exponential(fleet.session_s)
    return sleeps


@cache
def _read(folder: Path, split: str) -> Rows:
    """Read a split of Fashion-MNIST, shrunk to 14 x 14 and standardised."""
    images = gzip.decompress((folder / f"{split}-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress((folder / f"{split}-labels-idx1-ubyte.gz").read_bytes())
    pixels = np.frombuffer(images, np.uint8, offset=16).reshape(-1, 28, 28)
    corners = [pixels[:, row::2, column::2] for row in (0, 1) for column in (0, 1)]
    x = np.mean(corners, axis=0, dtype=np.float32).reshape(-1, 196)
    return (x - 73) / 90, np.frombuffer(labels, np.uint8, offset=8).astype(np.int64)


def _task(fleet: Fleet, learning_rate: float, test: Rows) -> Task:
    """Its training data only tell the shapes; each learner gets its own."""
    common = {"train_data": lambda: test, "test_data": lambda: test, "batch_size": 32}
    if fleet.model == "perceptron":
        return Task(
            name="race", model=lambda: MLP(196, 64, 10), learning_rate=learning_rate, **common
        )
    from torch import nn, optim

    def block(inputs: int, outputs: int) -> list[nn.Module]:
        return [nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU()]

    def convnet() -> nn.Module:
        features = [nn.Unflatten(1, (1, 14, 14)), *block(1, 16), *block(16, 32)]
        return nn.Sequential(*features, nn.Flatten(), nn.Linear(512, 10))

    return Task(
        name="race", model=convnet, optimizer=lambda own: optim.Adam(own, learning_rate), **common
    )
