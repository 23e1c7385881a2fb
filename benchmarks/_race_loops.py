"""Joined loops in the race: programs that call `p2pfl.join`, in virtual time.

The perceptron with plain SGD is a numpy loop with `swarm.mix`, and all else a torch loop with
`swarm.step`. They have the rows and the first weights of the other runners.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import _race_swarm
import numpy as np
from _race_course import Course, Sample
from _race_work import Rows

from p2pfl import Node, NodeConfig, Swarm, join
from p2pfl.core.parameters import Vector
from p2pfl.learning.data.batches import Batches
from p2pfl.learning.numpy_learner import MLP

sys.path.append(str(Path(__file__).parents[1]))

from tests.loop.simulated import run_program

NAME = "loops"
_AS_SIMULATED_TASKS = {"status": {"enabled": False}, "seal": False}


def run(course: Course, **options: Any) -> dict[str, list[Sample]]:
    """Return the curve of the nodes' results; the options are those of `join`."""
    world = _race_swarm.world_of(course, NodeConfig())
    programs = [
        partial(run_program, world, host, _Program(course, host.place, options).train)
        for host in world.hosts
    ]
    layout = course.devices[0].learner.layout

    def results(nodes: list[Node]) -> list[Vector]:  # a loop's arrays are sorted by name
        return [layout.flatten(node.layout.views(node.result().weights)) for node in nodes]

    return _race_swarm.play(course, world, {NAME: results}, programs)


class _Program:
    """One device's program, which trains until the race kills it."""

    def __init__(self, course: Course, place: int, options: dict[str, Any]) -> None:
        device = course.devices[place]
        self._task = course.task
        self._rows = device.rows
        self._rng = np.random.default_rng(device.seed)
        self._options = _AS_SIMULATED_TASKS | options
        self._model = course.task.model()
        self._initial = device.learner.layout.arrays(device.learner.initial())
        self.train = self._train_arrays if isinstance(self._model, MLP) else self._train_module

    def _join(self, *parts: Any) -> Swarm:
        return join("race", *parts, samples=len(self._rows[1]), quiet=True, **self._options)

    def _batches(self) -> Iterator[Rows]:
        x, y = self._rows
        order = Batches(len(y), self._task.batch_size, self._rng)
        while True:
            (rows,) = order.next(1)
            yield x[rows], y[rows]

    def _train_arrays(self) -> None:
        weights = self._initial
        gradient = {name: np.empty_like(array) for name, array in weights.items()}
        swarm = self._join(weights)
        for x, y in self._batches():
            loss = self._model.gradient(weights, x, y, gradient)
            stepped = {name: weights[name] - self._task.rate * gradient[name] for name in weights}
            weights = swarm.mix(stepped, loss=loss)

    def _train_module(self) -> None:
        import torch

        model = self._model
        shared = {name: torch.from_numpy(array) for name, array in self._initial.items()}
        model.load_state_dict(model.state_dict() | shared)
        optimizer = self._task.optimizer(model.parameters())
        swarm = self._join(model, optimizer)
        for batch in self._batches():
            x, y = map(torch.from_numpy, batch)
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            swarm.step(loss)
