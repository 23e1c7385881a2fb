"""What all who run the race have in common: fleets of devices, their shards and the score."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import _race.work
import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.learning.partition import parse_partition, shards
from p2pfl.learning.task import prepare
from p2pfl.ports import Learner

DEBIAN_DATA = Path("/usr/share/datasets/fashion-mnist")
FASTEST_STEP_S = 0.005
JITTER = 0.1
SAMPLES = 60
_TEST_ROWS = 2000
_TEST_PARTS = 4
_LAN, _WIFI = (12.5e6, 12.5e6), (110e3, 110e3)


class Fleet(NamedTuple):
    """Some devices, and what they train.

    Attributes:
        slowest: the slowest device's step, as a multiple of the fastest's.
        lines: bytes per second each way, of the slowest and of the fastest line.
        away: the share of the time for which a device sleeps.
        session_s: how long it is awake on average.
        target: the accuracy to which the time is taken.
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
    optimizer: str = "SGD"
    has_cosine: bool = False
    target: float = 0.82


FLEETS = {
    "lan": Fleet(8, 1, _LAN, 0.001),
    "spread": Fleet(15, 10, _LAN, 0.001),
    "wifi": Fleet(45, 10, _WIFI, 0.01),
    "churn": Fleet(45, 10, _WIFI, 0.01, away=0.4),
    "mobile": Fleet(30, 20, (40e3, 1e6), 0.04, away=0.2, session_s=20, devices=24),
    "three": Fleet(20, 10, _LAN, 0.001, devices=3, partition="dirichlet:0.5"),
    "five": Fleet(12, 10, _LAN, 0.001, devices=5, partition="dirichlet:0.5"),
    "five-churn": Fleet(30, 10, _WIFI, 0.01, away=0.4, devices=5, partition="dirichlet:0.5"),
    "iid": Fleet(20, 10, _WIFI, 0.01, partition="iid", target=0.85),
    "skew": Fleet(45, 10, _WIFI, 0.01, partition="dirichlet:0.03", target=0.78),
    "cosine": Fleet(30, 10, _WIFI, 0.01, has_cosine=True),
    "heavy-ball": Fleet(8, 10, _LAN, 0.001, devices=8, optimizer="heavy ball"),
    "convnet": Fleet(20, 10, _WIFI, 0.01, away=0.25, devices=8, model="convnet", optimizer="Adam"),
    "text": Fleet(
        12, 10, (500e3, 500e3), 0.01, devices=6, model="text", optimizer="AdamW", target=0.35
    ),
}


class Sample(NamedTuple):
    """The accuracy of what users would get at one moment, and the bytes that all have sent."""

    seconds: float
    sent_bytes: float
    accuracy: float


class Figures(NamedTuple):
    """The cost of reaching the target, which may be infinite; the accuracy of the last fifth."""

    seconds: float
    megabytes: float
    final: float


def figures(curve: list[Sample], target: float) -> Figures:
    """The target counts as reached when the mean of three samples reaches it."""
    seconds, sent, accuracy = np.array(curve).T
    final = float(accuracy[-SAMPLES // 5 :].mean())
    smooth = np.convolve(np.pad(accuracy, 1, "edge"), np.full(3, 1 / 3), "valid")
    if smooth.max() < target:
        return Figures(math.inf, math.inf, final)
    first = int(np.argmax(smooth >= target))
    around = slice(max(first - 1, 0), first + 1)
    costs = (np.interp(target, smooth[around], cost[around]) for cost in (seconds, sent / 1e6))
    return Figures(*map(float, costs), final)


@dataclass(frozen=True)
class Device:
    """One device; `sleeps` has the beginning and the end of each absence."""

    learner: Learner
    rows: _race.work.Rows
    seed: int
    step_s: float
    bytes_per_s: float
    sleeps: list[tuple[float, float]]


class Course:
    """The devices of a fleet with their shards, which depend on the seed alone."""

    def __init__(self, fleet: Fleet, seed: int, learning_rate: float, data: Path) -> None:
        self.fleet, self.seed = fleet, seed
        self.moments = np.linspace(0, fleet.seconds, SAMPLES + 1)[1:]
        train, (test_x, test_y) = _shards(fleet, seed, data)
        quarters = np.split(np.arange(_TEST_ROWS), _TEST_PARTS)
        task = partial(_race.work.task, fleet.model, fleet.optimizer, learning_rate)
        parts = [prepare(task((test_x[rows], test_y[rows])), f"race {seed}") for rows in quarters]
        self._judges = [part.learner(part.train, 0) for part in parts]
        self.task = parts[0].task
        count = fleet.devices
        learner = parts[0].learner
        if fleet.has_cosine:
            learner = partial(_race.work.Annealed, parts[0], seconds=fleet.seconds)
        rng = np.random.default_rng([seed, 1])
        steps_s = FASTEST_STEP_S * rng.permutation(np.geomspace(1, fleet.slowest, count))
        lines = rng.permutation(np.geomspace(*fleet.lines, count))
        self.devices = [
            Device(
                learner(rows, 100 * seed + at),
                rows,
                100 * seed + at,
                float(steps_s[at]),
                float(lines[at]),
                _sleeps(fleet, np.random.default_rng([seed, 2, at])),
            )
            for at, rows in enumerate(train)
        ]

    def accuracy(self, models: list[Vector], turn: int) -> float:
        """Return the mean accuracy; of many models, each gets a quarter of the rows in turn."""
        if len(models) < _TEST_PARTS:
            models = [model for model in models for _ in self._judges]
        judges = self._judges
        found = [judges[at % _TEST_PARTS].evaluate(x) for at, x in enumerate(models, turn)]
        return float(np.mean([one.accuracy for one in found]))

    def accuracy_of_one(self, model: Vector, turn: int) -> float:
        """Return one device's part of `accuracy`."""
        if self.fleet.devices < _TEST_PARTS:
            return self.accuracy([model], turn)
        return self._judges[turn % _TEST_PARTS].evaluate(model).accuracy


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


def _shards(fleet: Fleet, seed: int, data: Path) -> tuple[list[_race.work.Rows], _race.work.Rows]:
    """Return each device's data, and the test data."""
    if fleet.model == "text":
        return _race.work.texts()
    x, y = _race.work.images(data, "train")
    split = shards(y, fleet.devices, replace(parse_partition(fleet.partition), minimum=10), seed)
    return [(x[rows], y[rows]) for rows in split], _race.work.images(data, "t10k")
