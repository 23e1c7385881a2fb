"""Joined loops in the race: programs that call `p2pfl.join`, in virtual time.

The perceptron with plain SGD is a numpy loop with `swarm.mix`, and all else a torch loop with
`swarm.step`. They have the rows and the first weights of the other runners.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import numpy as np
from _race.course import JITTER, Course, Sample
from _race.work import Rows

from p2pfl import Swarm, join, testing
from p2pfl.learning.data.batches import Batches
from p2pfl.learning.numpy_learner import MLP
from p2pfl.scenario.checks import score_curves
from p2pfl.scenario.spec.selectors import names

NAME = "loops"
_AS_SIMULATED_TASKS = {"status": {"enabled": False}, "seal": False}


def run(course: Course, **options: Any) -> dict[str, list[Sample]]:
    """Return the curve of the nodes' results; the options are those of `join`."""
    devices = dict(zip(names(len(course.devices)), course.devices, strict=True))
    lines = [
        {"who": name, "up_bytes_per_s": one.bytes_per_s, "down_bytes_per_s": one.bytes_per_s}
        for name, one in devices.items()
    ]
    sleeps = [
        {"at": begin, "until": end, "pause": name}
        for name, one in devices.items()
        for begin, end in one.sleeps
    ]
    steps_s = [one.step_s for one in course.devices]
    nodes = testing.Swarm(
        lambda rank, _: _Program(course, rank, options).train(),
        nodes=len(devices),
        seed=course.seed,
        compute={"step_s": 1, "distribution": "factors", "factors": steps_s, "jitter": JITTER},
        network={"latency_s": course.fleet.latency_s, "nodes": lines},
        faults={"events": sleeps},
        measure={"samples": len(course.moments)},
    )
    nodes.run(course.fleet.seconds)
    trace = nodes.trace
    rows = zip(
        trace.times, trace.sent.sum(axis=1), score_curves(trace)["metrics.score"], strict=True
    )
    return {NAME: [Sample(*map(float, row)) for row in rows if not np.isnan(row[-1])]}


class _Program:
    """One device's program, which trains until the race kills it."""

    def __init__(self, course: Course, place: int, options: dict[str, Any]) -> None:
        device = course.devices[place]
        self._course = course
        self._place = place
        self._scored = 0
        self._task = course.task
        self._rows = device.rows
        self._rng = np.random.default_rng(device.seed)
        self._options = _AS_SIMULATED_TASKS | options
        self._model = course.task.model()
        self._initial = device.learner.layout.arrays(device.learner.initial())
        self.train = self._train_arrays if isinstance(self._model, MLP) else self._train_module

    def _join(self, *parts: Any) -> Swarm:
        return join("race", *parts, samples=len(self._rows[1]), quiet=True, **self._options)

    def _score(self, swarm: Swarm) -> None:
        """Report the node's result just before each of the race's moments.

        No runner pays for its score or chooses a model by it. So this looks into the node, where
        `swarm.mixed()` would wait for exchanges, and it reports a metric in place of an accuracy.
        """
        course = self._course
        device = course.devices[self._place]
        due = int(np.searchsorted(course.moments, time.monotonic() + 1.5 * device.step_s))
        if due > self._scored:
            self._scored = due
            node = swarm._session.started().node
            arrays = node.layout.views(node.result().weights)  # a loop's are sorted by name
            result = device.learner.layout.flatten(arrays)
            swarm.report(score=course.accuracy_of_one(result, due + self._place))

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
            self._score(swarm)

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
            self._score(swarm)
