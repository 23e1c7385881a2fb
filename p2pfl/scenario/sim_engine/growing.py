"""The learners of a task object whose data change during a simulation.

Each node gets the learner of a real node with a shard, which reloads in virtual time.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import cast

from p2pfl.core.parameters import Vector
from p2pfl.errors import TaskError
from p2pfl.learning.data.data import is_empty, labels
from p2pfl.learning.partition import Shard
from p2pfl.learning.task import Task, build_learner, read_data
from p2pfl.learning.task.reloading import Reloading
from p2pfl.ports import Evaluation, Learner
from p2pfl.scenario.engine.dealing import Dealer
from p2pfl.scenario.spec import Scenario


class GrowingData:
    """Makes the nodes' learners, and scores their models on the present test data."""

    def __init__(self, task: Task, scenario: Scenario, swarm: str, dealer: Dealer) -> None:
        self._dealer = dealer
        self._build = partial(build_learner, task, swarm=swarm)
        self._scorer = self._build(seed=0)
        self.layout = self._scorer.layout
        train, split = (
            read_data(replace(task, may_be_empty=True), "train_data")[0],
            scenario.task.split,
        )
        self.partition = split(None if is_empty(train) else labels(train, split()))
        self._trainers = sorted(set(range(scenario.nodes)) - scenario.without_data)
        self._seed = scenario.seed

    @staticmethod
    def obstacle(scenario: Scenario) -> str:
        """Say why this scenario cannot follow its task's `reload_every_s`; empty if it can."""
        if not scenario.task.is_in_memory:
            return (
                "reload_every_s is for real nodes and task objects: "
                "the simulator reads the data once"
            )
        measure = scenario.measure
        has_baseline = measure.alone or measure.pooled or measure.fedavg
        if scenario.node.privacy.is_on or scenario.byzantine or has_baseline:
            return "with privacy, an adversary or a baseline, the simulator reads the data once"
        return ""

    def learner(self, index: int, seed: int) -> Learner:
        """Build the learner of a node, with its part of the data as they are now."""
        place = self._trainers.index(index)
        shard = Shard(place, len(self._trainers), self.partition, self._seed, self._dealer.places)
        return self._build(seed=seed, shard=shard)

    def follow_test_data(self) -> None:
        """Read the test data again."""
        with suppress(TaskError):  # the nodes report it, and keep the previous ones too
            cast(Reloading, self._scorer).reload_test()

    def evaluate(self, weights: Vector, own: Learner | None) -> Evaluation:
        """Score a node's weights, with its `own` learner if that has local values."""
        learner = own or self._scorer
        has_test = learner.evaluation_steps is not None
        return learner.evaluate(weights) if has_test else Evaluation(math.nan, None, 0)
