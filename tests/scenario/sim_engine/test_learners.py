"""Learners of a simulated swarm depend only on the seed, the index and the restart count."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.learning.partition import Shard, parse_partition
from p2pfl.learning.task import BUILT_IN, build_learner
from p2pfl.scenario.sim_engine.learners import Learners, _seed
from p2pfl.scenario.spec import Scenario


def scenario(nodes: int = 4, seed: int = 1, **task: Any) -> Scenario:
    values = {"nodes": nodes, "seed": seed, "task": task, "duration": {"seconds": 1.0}}
    return Scenario.model_validate(values)


def learners(**values: Any) -> closing[Learners]:
    return closing(Learners(scenario(**values)))


def test_nodes_that_average_begin_apart_with_history_and_learn_nothing() -> None:
    points = []
    for seed in (1, 1, 2):
        with learners(nodes=50, seed=seed, name="averaging", size=100, spread=2.0) as found:
            assert found.initial is not None
            assert found.initial.std() == pytest.approx(2.0, rel=0.03)
            points.append(found.initial.copy())
            saved = found.initial_checkpoint(2)
            assert saved is not None
            assert np.array_equal(saved.weights, found.initial[2])
            assert saved.age > 0
            assert (saved.momentum, saved.previous, saved.cycles) == (None, None, 0)
            assert not found.create(2, 0).step(saved.weights, 5, None).delta.any()
            assert found.optimum is None
            saved.weights[:] = 0
            assert found.initial[2].any(), "a disk's copy is its own"
    assert np.array_equal(points[0], points[1]), "a seed is a swarm"
    assert not np.array_equal(points[0], points[2])


def test_quadratics_begin_at_zero_and_their_swarms_optimum_is_the_mean() -> None:
    with learners(name="quadratic", size=5, learning_rate=0.5) as found:
        assert found.initial_checkpoint(0) is None
        assert found.initial is None
        own = []
        for place in range(4):
            learner = found.create(place, 0)
            x = learner.initial()
            assert not x.any()
            for _ in range(60):
                x += learner.step(x, 1, None).delta
            own.append(x)
        assert found.optimum is not None
        assert np.allclose(np.mean(own, axis=0), found.optimum, atol=1e-4)


@pytest.mark.parametrize("name", ["averaging", "quadratic"])
def test_models_without_data_have_no_accuracy(name: str) -> None:
    with learners(name=name, size=3) as found:
        assert found.evaluate_all(np.zeros((4, 3), np.float32), range(4)) == []


def test_shards_are_disjoint_and_batches_differ_by_node_and_restart() -> None:
    with learners(name="digits-numpy", partition="dirichlet:0.5") as found:
        rows = [set(row.tolist()) for row in found._rows]
        assert sum(map(len, rows)) == len(set.union(*rows))
        assert len({found.create(place, 0).initial().tobytes() for place in range(4)}) == 1
        assert found.initial_checkpoint(0) is None
        x = found.create(0, 0).initial()
        first, same, again, other = (
            found.create(place, starts).step(x, 1, None).delta
            for place, starts in ((0, 0), (0, 0), (0, 1), (1, 0))
        )
        assert np.array_equal(first, same)
        assert not np.array_equal(first, again)
        assert not np.array_equal(first, other)


def test_models_are_evaluated_on_the_common_test_set() -> None:
    with learners(name="digits-numpy", partition="iid") as found:
        learner = found.create(0, 0)
        x = learner.initial()
        before = found.evaluate_all(x[None], [0])[0].accuracy
        for _ in range(40):
            x += learner.step(x, 5, None).delta
        after, nothing = found.evaluate_all(np.stack([x, np.zeros_like(x)]), [0, 1])
        assert before < 0.3 < 0.7 < after.accuracy
        assert nothing.accuracy < 0.3
        assert nothing.loss == pytest.approx(np.log(10))
        assert after.accuracy == pytest.approx(learner.evaluate(x).accuracy)


def test_a_node_learns_as_a_real_one_with_its_shard() -> None:
    for partition in ("dirichlet:0.5", "shift:0.5"):
        with learners(name="digits-numpy", partition=partition) as found:
            for place in range(4):
                shard = Shard(place, 4, parse_partition(partition), seed=1)
                alone = build_learner(
                    BUILT_IN["digits-numpy"], swarm="any", seed=_seed(1, place, 0), shard=shard
                )
                x = found.create(place, 0).initial()
                ours, theirs = (one.step(x, 3, None) for one in (found.create(place, 0), alone))
                np.testing.assert_allclose(ours.delta, theirs.delta, atol=1e-6)


def test_rate_and_batch_size_of_the_scenario_replace_the_tasks_own() -> None:
    def moved(**task: Any) -> float:
        with learners(name="digits-numpy", partition="iid", **task) as found:
            learner = found.create(0, 0)
            return float(np.linalg.norm(learner.step(learner.initial(), 1, None).delta))

    assert moved(learning_rate=0.2) == pytest.approx(2 * moved(learning_rate=0.1), rel=1e-4)
    assert moved(batch_size=1) != moved()


def test_more_nodes_than_the_data_can_serve_is_a_clear_error() -> None:
    with pytest.raises(TaskError), learners(nodes=5000, name="digits-numpy"):
        pass


def test_a_node_scores_only_classes_that_it_has_and_the_trace_all() -> None:
    with learners(nodes=5, name="digits-numpy", partition="classes:2") as found:
        learner = found.of_node(0, 0, needs_cues=False)
        x = learner.initial()
        x += learner.step(x, 100, None).delta
        own, common = learner.evaluate(x), found.evaluate(0, x)
        assert common.accuracy < 0.25 < 0.9 < own.accuracy
        assert (own.has_all_classes, common.has_all_classes) == (False, True)
