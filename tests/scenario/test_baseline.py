"""The local-only baseline and its step limit."""

from __future__ import annotations

from itertools import count
from statistics import fmean

import numpy as np
import pytest

from p2pfl.learning.partition import Shard, parse_partition
from p2pfl.learning.task import BUILT_IN, build_learner
from p2pfl.ports import Learner
from p2pfl.scenario.baseline import TIME_LIMIT_S, train_alone, with_baseline
from p2pfl.scenario.checks import figures
from tests.scenario.traces import made, made_scenario


def learners(nodes: int) -> list[Learner]:
    rule = parse_partition("dirichlet:0.1")
    return [
        build_learner(BUILT_IN["digits-numpy"], swarm="r", seed=i, shard=Shard(i, nodes, rule))
        for i in range(nodes)
    ]


def test_the_baseline_is_plain_local_training() -> None:
    expected = []
    for learner in learners(3):
        weights = learner.initial()
        expected.append(learner.evaluate(weights + learner.step(weights, 40, None).delta).accuracy)
    assert train_alone(learners(3), 40) == (40, fmean(expected))


def test_a_slow_learner_takes_fewer_steps_and_says_so() -> None:
    clock = count(0.0, TIME_LIMIT_S / 2)
    steps, accuracy = train_alone(learners(2), 2000, lambda: next(clock))
    assert steps == 100
    assert accuracy is not None


def test_a_run_is_compared_with_no_more_steps_than_its_nodes_took() -> None:
    scenario = made_scenario(task={"name": "digits-numpy"}, expect={"alone_accuracy": "<= 0.8"})
    trace = with_baseline(made(scenario=scenario, steps=300 * scenario.nodes + 5))
    assert "for 300 steps" in trace.notes[-1]
    alone = figures(trace)["alone_accuracy"]
    assert alone is not None
    assert 0.1 < alone < 0.8, "one class or two are not ten"


def test_the_baseline_is_unknown_unless_requested() -> None:
    assert figures(made())["alone_accuracy"] is None


def test_a_model_that_breaks_has_no_figure() -> None:
    broken = learners(1)
    initial = np.full_like(broken[0].initial(), np.nan)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(broken[0], "initial", lambda: initial)
        assert train_alone(broken, 100)[1] is None
