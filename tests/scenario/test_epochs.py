"""A scenario ends with the epochs of its task or program, and scores the sealed model."""

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.learning.task import build_learner, find_task
from p2pfl.scenario import Scenario
from p2pfl.scenario.checks import figures, passed
from p2pfl.scenario.play import play
from p2pfl.testing import Swarm

SOURCE = """
import p2pfl
from p2pfl.learning.task import build_learner, find_task

digits = find_task("digits-numpy")
model, train_data, test_data = digits.model, digits.train_data, digits.test_data
batch_size = 64
epochs = 3

def train(rank, world_size):
    learner = build_learner(digits, swarm="own", seed=rank)
    x = learner.layout.arrays(learner.initial())
    with p2pfl.join("own", x, samples=100) as swarm:
        for epoch in swarm.epochs(epochs, range(10), wait_for=world_size):
            for _ in epoch:
                flat = learner.layout.flatten(x)
                x = swarm.mix(learner.layout.arrays(flat + learner.step(flat, 1, None).delta))
            with swarm.mixed() as mixed:
                found = learner.evaluate(learner.layout.flatten(mixed))
            swarm.report(found.accuracy, found.loss)
"""
COMPUTE = {"step_s": 0.05, "distribution": "factors", "factors": [1, 3]}


@pytest.fixture
def file(tmp_path):
    (tmp_path / "by_epochs.py").write_text(SOURCE)
    return str(tmp_path / "by_epochs.py")


@pytest.mark.ci_cases("task-virtual", "task-processes")
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["virtual", "processes"])
@pytest.mark.parametrize("kind", ["task", "program"])
def test_the_run_ends_by_itself_with_the_scores_of_one_model(file, tmp_path, kind, engine):
    work = {kind: file if kind == "task" else f"{file}:train"}
    scenario = Scenario(nodes=2, compute=COMPUTE, measure={"alone": engine == "virtual"}, **work)
    shown = []
    trace = play(scenario, shown.append, engine=engine, folder=tmp_path / "run")
    assert passed(trace)
    assert list(trace.ended_s) == ["n1", "n2"]
    np.testing.assert_equal(*trace.models.values())
    judge = build_learner(find_task(file, allow_code=True), swarm="own", seed=0)
    sealed, found = judge.evaluate(judge.layout.flatten(trace.models["n1"])), figures(trace)
    assert found["mean_accuracy"] == pytest.approx(sealed.accuracy)
    assert found["mean_loss"] == pytest.approx(sealed.loss, rel=1e-4)
    assert found["consensus_distance"] == 0
    if engine == "virtual":
        assert any(0.1 < progress.done < 0.4 for progress in shown)
        assert trace.scores_alone["n1"]["seconds"] < trace.scores_alone["n2"]["seconds"]


@pytest.mark.extended
def test_an_end_without_a_member_is_named(file):
    stop = {"members": 2, "wait_minutes": 0.1}
    nodes = Swarm(file, nodes=2, compute=COMPUTE, node={"stop": stop})
    nodes.run(1.5)
    nodes.kill("n2")
    nodes.run()
    assert "n1 ended with a partial seal, as members were missing" in nodes.trace.notes


@pytest.mark.slow
def test_the_baselines_and_a_member_without_data_end_too(file):
    measure = {"pooled": True, "fedavg": True}
    nodes = Swarm({"name": file, "no_data": ["n3"]}, nodes=3, measure=measure)
    nodes.run()
    assert min(figures(nodes.trace)[f"{key}_accuracy"] for key in ("mean", *measure)) > 0.3


def test_epochs_that_a_setting_rules_out_need_a_duration(file):
    with pytest.raises(ConfigError, match="'duration' is missing, and the task's epochs = 3 do no"):
        Swarm(file, nodes=2, node={"seal": False}).run()


@pytest.mark.ci_cases("1-2", "1-8")
@pytest.mark.slow
@pytest.mark.parametrize(("max_peers", "seconds"), [(1, 2), (1, 8), (3, 2)])
def test_a_run_without_room_for_all_members_gets_a_note(file, max_peers, seconds):
    keys = {"node": {"limits": {"max_peers": max_peers}}, "duration": {"seconds": seconds}}
    trace = play(Scenario(nodes=4, task=file, topology="ring", compute={"step_s": 0.1}, **keys))
    assert any("unless limits.max_peers holds" in note for note in trace.notes) == (max_peers < 3)
