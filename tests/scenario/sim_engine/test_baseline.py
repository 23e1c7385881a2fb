"""The baselines: alone, pooled and FedAvg."""

from __future__ import annotations

from dataclasses import replace
from itertools import count

import numpy as np
import pytest

from p2pfl import Scenario
from p2pfl.errors import ConfigError
from p2pfl.learning.comparison.local_run import LocalRun
from p2pfl.learning.comparison.scoring import Candidate
from p2pfl.learning.partition import Shard, parse_partition
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.learning.task import BUILT_IN, build_learner
from p2pfl.ports import Learner
from p2pfl.scenario.checks import figures
from p2pfl.scenario.load import load
from p2pfl.scenario.output.gains import gains
from p2pfl.scenario.output.report import recording
from p2pfl.scenario.sim_engine.baseline import (
    train_alone,
    with_baseline,
    with_baselines,
)
from p2pfl.scenario.sim_engine.central import train_fedavg, train_pooled
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.sim_engine.step_history import StepHistory
from tests.scenario.traces import made, made_scenario


def learners(nodes: int) -> list[Learner]:
    rule = parse_partition("dirichlet:0.1")
    return [
        build_learner(BUILT_IN["digits-numpy"], swarm="r", seed=i, shard=Shard(i, nodes, rule))
        for i in range(nodes)
    ]


def runs(learners: list[Learner], steps: int) -> list[LocalRun]:
    return [LocalRun(one, Candidate(one.initial()), steps) for one in learners]


def test_the_baseline_is_plain_local_training() -> None:
    expected = []
    for learner in learners(3):
        weights = learner.initial()
        expected.append(learner.evaluate(weights + learner.step(weights, 40, None).delta))
    assert train_alone(runs(learners(3), 40)) == expected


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
        assert train_alone(runs(broken, 100)) == []


def quadratic(target, samples):
    learner = Quadratic(np.full(1, target, np.float32), np.zeros(1, np.float32), 0.1)
    learner.samples = samples
    return learner


@pytest.mark.parametrize("mu", [0.0, 2.0])
def test_fedavg_is_the_papers_algorithm_and_absent_nodes_sit_out(mu):
    targets = [1.0, -3.0]
    samples = [30, 10]
    server = 0.0
    expected = [server]
    for steps in ([4, 2], [4, 0]):
        moved = total = 0.0
        for target, weight, taken in zip(targets, samples, steps, strict=True):
            z = server
            for _ in range(taken):
                z -= 0.1 * (z - target + mu * (z - server))
            moved += weight * (z - server)
            total += weight if taken else 0
        server += moved / total
        expected.append(server)
    nodes = [quadratic(*pair) for pair in zip(targets, samples, strict=True)]
    found = train_fedavg(nodes, np.array([[4, 2], [8, 2]]), mu)
    np.testing.assert_allclose(np.ravel(list(found)), expected, rtol=1e-5)


def test_pooled_training_takes_the_steps_of_all_nodes():
    found = train_pooled(quadratic(1.0, 1), np.array([[0, 0], [4, 2], [8, 2]]))
    np.testing.assert_allclose(np.ravel(list(found)), 1 - 0.9 ** np.array([0, 6, 10]), rtol=1e-5)


@pytest.mark.slow
def test_a_run_reports_and_draws_its_baselines_unless_they_are_given_up():
    changes = ["nodes=4", "task.name=digits-numpy", "duration.seconds=1.5", "measure.samples=4"]
    run = simulate(load("hello-8", [*changes, "measure.pooled=true", "measure.fedavg=true"]))
    trace = with_baselines(run)
    found = figures(trace)
    assert found["pooled_accuracy"] > found["fedavg_accuracy"] > 0.7
    assert found["pooled_loss"] < found["fedavg_loss"] < 1.5
    assert trace.baseline_losses["fedavg"][0] == pytest.approx(np.nanmean(run.loss[0]))
    assert f"{run.steps:,} steps" in trace.notes[-2]
    drawn = recording(trace, "")["baselines"]
    assert list(drawn) == ["pooled", "FedAvg"]
    assert drawn["pooled"][-1][1] == pytest.approx(trace.baselines["pooled"][-1], abs=1e-4)
    slow_clock = count(0.0, 1e4)
    given_up = with_baselines(run, lambda: next(slow_clock))
    assert figures(given_up)["pooled_accuracy"] is None
    assert "given up" in given_up.notes[-1]


def churned(samples):
    churn = {"mode": "on-off", "offline": 0.6, "session_s": 0.4, "state": "kept"}
    return Scenario(
        nodes=5,
        task={"name": "digits-numpy", "partition": "classes:2"},
        churn=churn,
        compute={"step_s": 0.02},
        duration={"seconds": 3},
        measure={"samples": samples, "fedavg": True, "pooled": True},
    ).run(seed=1)


@pytest.mark.extended
def test_no_figure_of_a_baseline_depends_on_the_samples():
    few, many = churned(3), churned(70)
    for name in ("fedavg_accuracy", "fedavg_loss", "pooled_accuracy", "pooled_loss"):
        assert few.figures[name] == many.figures[name]
    assert few.trace.baseline_losses["fedavg"][-1] == many.trace.baseline_losses["fedavg"][-1]


def test_steps_fall_only_where_a_node_was_up_and_training():
    # n1 sleeps from 1.5 s to 7.5 s within a cycle, and n2 stops training after 2 s
    ends = [(at, 0, 10) for at in (1, 8, 9, 10)] + [(at / 2, 1, 2) for at in range(1, 5)]
    uptimes = [(0, 1.5, 0), (0, 10, 1), (7.5, 10, 0)]
    trace = made(2, cycle_ends=np.array(ends, float), uptimes=np.array(uptimes, float))
    history = StepHistory(trace, [0, 1])
    steps = history.steps_by(np.array([0, 1.5, 3, 7.5, 10]))
    assert steps.T.tolist() == [[0, 15, 15, 15, 40], [0, 4, 8, 8, 8]]
    assert history.steps_per_s == 10


def test_a_cycle_that_the_end_cuts_off_keeps_no_node_out_of_the_last_round():
    ends = np.array([(at, 0, 10) for at in range(1, 10)], float)
    history = StepHistory(made(1, cycle_ends=ends, uptimes=np.array([[0, 9.9, 0]])), [0])
    assert history.steps_by(np.array([9.35, 9.9])).ravel().tolist() == [85, 90]


def test_the_proximal_term_needs_fedavg():
    with pytest.raises(ConfigError, match="fedprox_mu does nothing without fedavg = true"):
        load("hello-8", ["measure.fedprox_mu=0.1"])


def test_a_slow_node_takes_only_its_own_steps_alone_and_many_nodes_are_thinned() -> None:
    scenario = load("hello-8", ["task=digits-numpy", "task.partition=iid", "nodes=3"])
    trace = with_baseline(replace(made(3), scenario=scenario, node_steps=(150, 150, 1)))
    assert trace.scores_alone["n3"]["accuracy"] < 0.5 < trace.scores_alone["n1"]["accuracy"]
    shown = gains(trace, 2)
    assert (len(shown.rows), shown.rows[-1].cells[0]) == (2, "n3")
    assert "of 3 nodes" in shown.verdict
