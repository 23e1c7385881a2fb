"""Attacks a task's own records in a simulated swarm of two, without and with differential privacy.

The victim is a slow device, which sends its model after every step: the worst ordinary case.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.config import GossipConfig, NodeConfig, PrivacyConfig
from p2pfl.core.privacy.budget import Budget
from p2pfl.errors import TaskError
from p2pfl.learning.data.data import Data, count, inputs_of, subset
from p2pfl.learning.private.inversion import Reading, Target
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.learning.task import Task, prepare
from p2pfl.ports import Learner
from p2pfl.scenario.engine.observe import Recorder
from p2pfl.scenario.sim_engine.curious import Curious
from p2pfl.scenario.sim_engine.spans import Recognition, bases_along_records, recognised
from p2pfl.sim.isolation import outside
from p2pfl.sim.world import World
from p2pfl.support.atomic_write import atomic_write
from p2pfl.support.quiet_log import quiet_log

RECORDS = 400
STEPS = {"curious": 130, "trap": 35}
LIMIT_S = 10.0
"""Real seconds after which an attack is cut short."""
_STEP_S = 0.1


class Peek:
    """Up to `RECORDS` of a task's records, and the attacks on them.

    Attributes:
        target: the layer to attack; None if the model has none that this attack can read from.
        columns: the names of a table's columns.

    Raises:
        TaskError: the task cannot be used.
    """

    def __init__(self, task: Task) -> None:
        self._parts = parts = prepare(task, "peek", test_rows=RECORDS)
        rows = np.random.default_rng(0).permutation(count(parts.train))[:RECORDS]
        self._train: Data = subset(parts.train, rows) if len(rows) else parts.train
        self._records, self._public = inputs_of(self._train), inputs_of(parts.test)
        layout = parts.learner(self._train, 0, parts.model).layout
        self.target = Target.find(layout, self._records.shape[1:])
        self.columns = parts.schema.columns

    def attack(self, name: str, epsilon: float | None) -> tuple[Reading, int]:
        """Run one of `STEPS`; return what it read, and how many of the victim's steps it saw.

        Raises:
            TaskError: the task cannot be trained with privacy.
        """
        assert self.target is not None
        privacy = PrivacyConfig(epsilon=epsilon, hours=0, members=2) if epsilon else PrivacyConfig()
        config = NodeConfig(privacy=privacy, gossip=GossipConfig(codec="float32"))
        learners = list(self._learners(privacy))
        world = World(
            seed=0,
            names=("victim", "neighbour"),
            config=config,
            learner=lambda place, _: learners[place],
            step_s=(_STEP_S, _STEP_S),
            jitter=0.2,
            recorder=(recorder := Recorder(2, lambda: 0)),
        )
        trap = self.target.trap(self._public) if name == "trap" else None
        beta = config.momentum_among(len(world.hosts))
        curious = Curious(world, [1], self.target, {0: self._records}, beta, trap)
        clock = outside()(time.monotonic)

        async def script() -> None:
            deadline = clock() + LIMIT_S
            for host in world.hosts:
                world.start(host)
            for _ in range(STEPS[name]):
                if clock() < deadline:
                    await asyncio.sleep(_STEP_S)

        # the victim takes a trap for a restore, and would tell the user how to undo it
        with one_thread(), quiet_log("p2pfl"):
            world.play(script)
        if world.deaths:
            raise TaskError(min(world.deaths.values()))
        return curious.readings[world.hosts[0].address], int(recorder.steps[0])

    def recognise(self) -> Recognition | None:
        """Look for records in the bases of a victim that sends low rank after every step.

        Returns:
            None unless such a basis lies along the records, and some are held out to compare with.
        """
        if self.target is None or not len(self._public):
            return None
        with one_thread():
            found = bases_along_records(next(self._learners(PrivacyConfig())), self.target)
            if found is None:
                return None
            clock = outside()(time.monotonic)
            deadline = clock() + LIMIT_S
            bases = takewhile(lambda _: clock() < deadline, islice(found, STEPS["curious"]))
            return recognised(bases, *map(self.target.arriving, (self._records, self._public)))

    def _learners(self, privacy: PrivacyConfig) -> Iterator[Learner]:
        parts = replace(self._parts, task=replace(self._parts.task, is_private=privacy.is_on))
        theirs = subset(parts.test, np.arange(min(count(parts.test), 32)))
        for seed, data in enumerate((self._train, theirs)):
            noise = np.random.default_rng(seed).bytes
            mechanism = Mechanism(Budget(privacy), noise) if privacy.is_on else None
            learner = parts.learner(data, seed, mechanism=mechanism)
            learner.evaluation_steps = None
            yield learner


def side_by_side(readings: Mapping[str, Reading], shown: int) -> dict[str, NDArray[Any]]:
    """The (shown, features) records that were read best, and each attack's closest candidates."""
    each = list(readings.values())
    rows = np.argsort(sum(np.clip(reading.errors, 1e-4, 1) for reading in each))[:shown]
    return {"your records": each[0].records[rows]} | {
        n: r.closest[rows] for n, r in readings.items()
    }


def image_shape(shape: tuple[int, ...]) -> tuple[int, ...] | None:
    """(channels, height, width) if records of this shape look like images."""
    side = math.isqrt(shape[0])
    if len(shape) == 1:
        return (1, side, side) if side >= 8 and side * side == shape[0] else None
    return (1, *shape) if len(shape) == 2 else shape if shape[:-2] in ((1,), (3,)) else None


def draw(rows: Mapping[str, NDArray[Any]], shape: tuple[int, ...], path: Path) -> None:
    """Write rows of images, each under its title, to a PNG file that only its owner can read.

    Raises:
        ImportError: matplotlib is missing.
        OSError: the file cannot be written.
    """
    from matplotlib.figure import Figure

    true = next(iter(rows.values()))
    figure = Figure(figsize=(0.9 * len(true), 1.2 * len(rows)), layout="constrained")
    for axes, (title, records) in zip(figure.subplots(len(rows)), rows.items(), strict=True):
        images = ((records - true.min()) / (np.ptp(true) or 1)).clip(0, 1).reshape(-1, *shape)
        framed = np.pad(images, [(0, 0)] * 3 + [(0, 1)], constant_values=1)
        axes.imshow(np.concatenate(framed, 2).transpose(1, 2, 0), cmap="gray", vmin=0, vmax=1)
        axes.set_title(title, loc="left", fontsize=10)
        axes.axis("off")
    with atomic_write(path, private=True) as file:
        figure.savefig(file, format="png")
