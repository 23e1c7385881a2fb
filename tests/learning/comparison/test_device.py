"""A device's own models are chosen and scored honestly."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl.errors import TaskError
from p2pfl.learning.comparison.device import compare, fine_tune, finished
from p2pfl.learning.comparison.local_run import LocalRun
from p2pfl.learning.comparison.own_test import own_test
from p2pfl.learning.comparison.paired import Difference
from p2pfl.learning.comparison.scoring import Candidate, Scored, Scorer
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.partition import Shard, parse_partition
from p2pfl.learning.task import prepare
from p2pfl.learning.task.device_data import DeviceData
from p2pfl.learning.task.loading import own_part
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.ports import Checkpoint, Evaluation, Learner, Update

X = np.random.default_rng(0).normal(size=(1000, 30)).astype(np.float32)
Y = (X.sum(1) > 0).astype(int)


def device(train, test, shard=None, **names):
    names = {"model": MLP(30, 2), "train_data": train, "test_data": test} | names
    parts = prepare(task_in_memory(SimpleNamespace(**names)), "s")
    return DeviceData(parts, own_part(parts.task, parts.train, shard), shard)


def swarm_model(data, train, steps=300):
    """A model that was trained on these rows, with the digest of its layout."""
    learner = replace(data, train=train).learner()
    weights = learner.initial()
    weights = weights + learner.step(weights, steps, None).delta
    saved = Checkpoint(weights, None, None, steps, 0, 0, learner=learner.state())
    return saved, learner.layout.digest


def verdicts(found):
    return [one["verdict"] for one in found["comparisons"]]


def test_a_device_with_few_rows_gains_from_a_swarm_with_the_same_rule():
    data = device((X[:15], Y[:15]), (X[600:], Y[600:]))
    found = finished(compare(data, *swarm_model(data, (X[:600], Y[:600])), 100))
    assert verdicts(found)[0] == "better"
    accuracy = found["models"]["swarm"]["figures"]["accuracy"]
    assert 0.85 < accuracy["interval"][0] < accuracy["value"] < accuracy["interval"][1]
    assert (found["test_samples"], found["train_samples"]) == (400, 15)


def test_a_device_with_another_rule_loses_and_its_personal_model_makes_up_for_that():
    own = (X[:, 0] > 0).astype(int)
    data = device((X[:600], own[:600]), (X[600:], own[600:]))
    found = finished(compare(data, *swarm_model(data, (X[:600], Y[:600])), 200))
    assert verdicts(found)[:2] == ["worse", "better"]


def test_rows_that_the_swarm_has_learnt_by_heart_give_no_score():
    coins = np.random.default_rng(1).integers(2, size=len(X))
    data = device((X[:20], coins[:20]), (X[600:], coins[600:]))
    personal = finished(fine_tune(data, *swarm_model(data, data.train)))
    for scored in finished(personal.scores()):
        assert scored.whole.accuracy == pytest.approx(0.5, abs=0.07)


class Lucky(Learner):
    """Learns nothing: after each number of steps, each row is right by a coin of its own."""

    def use_test(self, test):
        self.rows = test[0]

    def step(self, weights, steps, momentum):
        return Update(np.ones(1, np.float32), steps, 0.0, 0.1)

    def evaluate(self, weights):
        right = np.random.default_rng(int(weights[0])).integers(2, size=40)[self.rows].mean()
        return Evaluation(1 - right, right, len(self.rows))


def test_rows_that_choose_the_stopping_point_do_not_give_the_score():
    parts, learner, rows = device((X, Y), (X, Y)).parts, Lucky(), (np.arange(40), Y[:40])
    stated, chosen = [], []
    for seed in range(25):
        scorer = Scorer(parts, rows, learner, rows)
        run = LocalRun(learner, Candidate(np.full(1, 100 * seed, np.float32)), 1000, scorer)
        while steps := run.next_steps(1000):
            run.advance(steps)
        stated.append(finished(run.score(scorer)).whole.accuracy)
        chosen.append(finished(scorer.score(run.best)).whole.accuracy)
    assert np.mean(chosen) > 0.6
    assert np.mean(stated) == pytest.approx(0.5, abs=0.05)


def test_the_interval_of_a_difference_holds_the_truth_in_nineteen_of_twenty_cases():
    rng = np.random.default_rng(0)

    def scored(mean):
        losses = rng.normal(mean, 1, 12)
        whole = Evaluation(losses.mean(), None, 12)
        return Scored(whole, [Evaluation(one, None, 1) for one in losses])

    found = [scored(3).against(scored(2))[0] for _ in range(600)]
    assert np.mean([abs(one.change - 1) < one.margin for one in found]) == pytest.approx(0.95, 0.03)


@pytest.mark.parametrize(
    ("difference", "verdict"),
    [
        (Difference("accuracy", 0.8, 0.9, 0.05), "better"),
        (Difference("loss", 0.8, 0.9, 0.05), "worse"),
        (Difference("loss", 800, 801, 5), "no better"),
        (Difference("accuracy", 0.8, 0.9, 0.2), "unclear"),
        (Difference("accuracy", 0.0, 1.0, None), "too few rows"),
    ],
)
def test_a_verdict_needs_a_difference_beyond_its_margin(difference, verdict):
    assert difference.verdict == verdict


def test_test_rows_that_were_trained_on_are_named_and_one_row_gives_no_verdict():
    data = device((X[:50], Y[:50]), (X[:1], Y[:1]))
    found = finished(compare(data, *swarm_model(data, data.train, 5), 5))
    assert "1 of 1 test samples are also training samples" in found["notes"][0]
    assert set(verdicts(found)) == {"too few rows"}


def test_a_shard_is_scored_on_the_test_rows_of_its_owners():
    owners, shard = np.arange(1000) % 4, Shard(1, 2, parse_partition("owners"))
    names = {"owners": owners[:600], "test_owners": owners[600:]}
    data = device((X[:600], Y[:600]), (X[600:], Y[600:]), shard, **names)
    task, test = data.parts.task, data.parts.test
    np.testing.assert_array_equal(own_test(task, test, data.train, shard)[0], X[601::2])
    with pytest.raises(TaskError, match=r"test_owners\(\) gives shape \(3,\), expected \(400,\)"):
        own_test(replace(task, test_owners=[1, 2, 3]), test, data.train, shard)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["loader", "batches"])
def test_local_layers_belong_to_the_model_that_is_scored(form):
    import torch
    from torch import nn
    from torch.utils.data import DataLoader, TensorDataset

    def batches(rows):
        loader = DataLoader(TensorDataset(torch.tensor(X[rows]), torch.tensor(Y[rows])), 16)
        return loader if form == "loader" else list(loader)

    names = {"model": lambda: nn.Sequential(nn.Linear(30, 8), nn.Linear(8, 2))}
    names["shared"] = lambda name: name.startswith("0.")
    data = device(batches(slice(600)), batches(slice(600, None)), **names)
    saved, layout = swarm_model(data, data.train, 2)
    untouched = data.learner()
    untouched.restore(saved.learner)
    before, after = finished(finished(fine_tune(data, saved, layout, steps=60)).scores())
    assert before.whole.loss == pytest.approx(untouched.evaluate(saved.weights).loss, rel=1e-5)
    assert [one.verdict for one in after.against(before)] == ["better", "better"]
