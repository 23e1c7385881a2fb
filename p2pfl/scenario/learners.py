"""The learners of a simulated swarm: trained as one batch, or quadratic tasks.

    averaging    nothing is learnt: every node starts with a vector of its own
    quadratic    f_i(x) = |x - b_i|^2 / 2: every node has its own optimum, the swarm's is their mean
    others       a task with data, as `p2pfl node` takes it, split as the scenario says

Hostile nodes that poison what is learnt have poisoned rows, or a learner that does nothing.

Rule of the file: what a node learns depends on the scenario's seed, its place and how often it was
started, and on nothing else.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.errors import TaskError
from p2pfl.learning import poison
from p2pfl.learning.batched import TEST_ROWS, BatchedTrainer
from p2pfl.learning.partition import Shard, parse_partition, shards, shifted
from p2pfl.learning.quadratic import Quadratic
from p2pfl.learning.task import find_task, prepare, with_hyperparameters
from p2pfl.ports import Checkpoint, Learner
from p2pfl.scenario.spec import MODELLED, Scenario, TaskSpec
from p2pfl.sim.attacks import ATTACKS

_RATE = 0.02
_HISTORY = 1000
"""Age of a node that averages: without history it would adopt instead."""


class Learners:
    """Makes every node's learner, and judges models from outside.

    Args:
        scenario: the experiment.

    Attributes:
        optimum: (d,) what the mean model should come to; None where nobody knows.
        initial: (n, d) the models that averaging begins with; None for other tasks.

    Raises:
        TaskError: the task or its data cannot be used.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._seed, spec = scenario.seed, scenario.task
        self.optimum: Vector | None = None
        self.initial: NDArray[np.float32] | None = None
        self._trainer: BatchedTrainer | None = None
        self._byzantine, self._attack = scenario.byzantine, scenario.adversary.attack
        self._trigger: Learner | None = None
        if spec.name in MODELLED:
            if self._attack in poison.KINDS:
                raise TaskError(f"{self._attack} needs a task with data, {spec.name} has none")
            self._model(scenario.nodes, spec)
        else:
            self._split(scenario.nodes, spec, f"{scenario.name} {scenario.seed}")

    def _model(self, nodes: int, spec: TaskSpec) -> None:
        rng = np.random.default_rng([self._seed, 0x0B5E])
        points = rng.normal(0.0, spec.spread, (nodes, spec.size)).astype(np.float32)
        self._points, self._zero = points, np.zeros(spec.size, np.float32)
        if spec.name == "averaging":
            self.initial, self._rate = points, 0.0
            return
        self._rate = _RATE if spec.learning_rate is None else spec.learning_rate
        self.optimum = points.mean(axis=0, dtype=np.float64).astype(np.float32)

    def _split(self, nodes: int, spec: TaskSpec, swarm: str) -> None:
        task = with_hyperparameters(
            find_task(spec.name, allow_code=True),  # `load` asked
            learning_rate=spec.learning_rate,
            batch_size=spec.batch_size,
        )
        if self._attack == "backdoor":
            parts = prepare(poison.triggered_test(task), swarm, test_rows=TEST_ROWS)
            self._trigger = parts.learner(parts.train, 0, parts.model)
        is_poisoned = self._attack in poison.KINDS
        if is_poisoned:
            task = poison.poisoned(task, self._attack)
        self._trainer = BatchedTrainer(task, swarm=swarm, nodes=nodes)
        x, y = self._trainer.train
        partition = replace(parse_partition(spec.partition), minimum=spec.minimum)
        samples = len(y) // (2 if is_poisoned else 1)
        self._rows = shards(y[:samples], nodes, partition, self._seed)
        for place in self._byzantine if is_poisoned else ():
            self._rows[place] = poison.rows(self._attack, self._rows[place], samples)
        if partition.rule == "shift":  # nobody has samples in common: each sees its own so
            for place, rows in enumerate(self._rows):
                x[rows] = shifted(x[rows], Shard(place, nodes, partition, self._seed))

    def create(self, place: int, starts: int) -> Learner:
        """The learner of a node that was started `starts` times before."""
        learner: Learner
        if self._trainer is None:
            start = self._points[place] if self.initial is not None else self._zero
            learner = Quadratic(self._points[place], start.copy(), self._rate)
        else:
            learner = self._trainer.learner(
                seed=_seed(self._seed, place, starts), rows=self._rows[place]
            )
        is_idle = place in self._byzantine and ATTACKS[self._attack].trains == "idle"
        return poison.Idle(learner) if is_idle else learner

    def initial_checkpoint(self, place: int) -> Checkpoint | None:
        """What is on a node's disk before its first start; averaging begins with history."""
        if self.initial is None:
            return None
        return Checkpoint(self.initial[place].copy(), None, None, _HISTORY, _HISTORY, 0)

    def accuracy(self, models: NDArray[np.float32]) -> NDArray[np.float64]:
        """Of each model on the common test set: (n, d) -> (n,), NaN where the task has none."""
        if self._trainer is None or not len(models):
            return np.full(len(models), np.nan)
        return self._trainer.accuracy(models)

    def backdoor_success(self, models: NDArray[np.float32]) -> float | None:
        """Share of triggered samples of other classes that (n, d) models give to the trigger's.

        The mean over the models; None where there is no trigger.
        """
        if self._trigger is None or not len(models):
            return None
        found = [self._trigger.evaluate(model).accuracy for model in models]
        return float(np.mean([0.0 if one is None else one for one in found]))

    def close(self) -> None:
        """End the thread that trains."""
        if self._trainer is not None:
            self._trainer.close()


def _seed(*numbers: int) -> int:
    digest = hashlib.blake2b(repr(numbers).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1
