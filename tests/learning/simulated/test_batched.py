"""Batched training matches separate learners, and isolates their failures."""

from __future__ import annotations

import logging
import threading

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.parameters import read_only
from p2pfl.errors import LearnerError, TaskError
from p2pfl.learning.numpy_learner import MLP, SoftmaxRegression
from p2pfl.learning.simulated import batched, stack
from p2pfl.learning.simulated.batched import BatchedLearner, BatchedTrainer, default_stack_size
from p2pfl.learning.task import Task, prepare

FEATURES = 9


class Residual(nn.Module):
    """No sequence of layers."""

    def __init__(self):
        super().__init__()
        self.inner, self.last = nn.Linear(FEATURES, FEATURES), nn.Linear(FEATURES, 3)

    def forward(self, x):
        return self.last(x + torch.tanh(self.inner(x)))


def data(rows, seed, shape=(FEATURES,)):
    rng = np.random.default_rng(seed)
    return rng.standard_normal((rows, *shape), dtype=np.float32), rng.integers(3, size=rows)


def task(model, *, shape=(FEATURES,), **options):
    given = {"train_data": lambda: data(90, 0, shape), "test_data": lambda: data(37, 1, shape)}
    return Task(name="made-up", model=model, **given | options)


def relu(between=nn.Identity):
    return lambda: nn.Sequential(nn.Linear(FEATURES, 5), nn.ReLU(), between(), nn.Linear(5, 3))


def convolution():
    layers = nn.Conv2d(1, 4, 3), nn.GroupNorm(2, 4), nn.ReLU(), nn.Flatten(), nn.Linear(16, 3)
    return nn.Sequential(*layers)


def squares(outputs, targets):
    return (outputs.softmax(1) - torch.eye(3)[targets]).square().mean()


def sums():
    x, _ = data(90, 0)
    return x, x.sum(axis=1)


STACKED = {
    "perceptron": task(relu(), weight_decay=0.2),
    "residual": task(Residual),
    "convolution": task(convolution, shape=(1, 4, 4)),
    "loss": task(relu(), loss=squares),
    "floating targets": task(lambda: nn.Linear(FEATURES, 1), train_data=sums, test_data=sums),
    "mlp": task(lambda: MLP(FEATURES, 5, 3), weight_decay=0.2),
    "softmax": task(lambda: SoftmaxRegression(FEATURES, 3)),
}
ALONE = {
    "dropout": task(relu(nn.Dropout)),
    "batch norm": task(relu(lambda: nn.BatchNorm1d(5)), buffers="average"),
    "frozen": task(lambda: nn.Sequential(nn.Linear(9, 9).requires_grad_(False), nn.Linear(9, 3))),
    "optimizer": task(relu(), optimizer=lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9)),
}


@pytest.fixture
def trainers():
    """Makes trainers and closes them."""
    made = []

    def make(what, nodes=6):
        made.append(BatchedTrainer(what, swarm="test", nodes=nodes))
        return made[-1]

    yield make
    for trainer in made:
        trainer.close()


@pytest.mark.ci_cases("loss", "floating targets", "softmax", "frozen")
@pytest.mark.slow
@pytest.mark.parametrize("name", STACKED | ALONE)
def test_batched_steps_and_accuracy_match_separate_learners(trainers, name):
    what = (STACKED | ALONE)[name]
    trainer, parts = trainers(what), prepare(what, "test")
    assert trainer.size == (6 if name in STACKED else 1)
    (x, y), rng = trainer.train, np.random.default_rng(3)
    rows = [rng.choice(90, 6 if at == 2 else 40, replace=False) for at in range(6)]
    alone = [parts.learner((x[mine], y[mine]), at) for at, mine in enumerate(rows)]
    nodes = [trainer.learner(seed=at, rows=mine) for at, mine in enumerate(rows)]
    weights = [trainer.initial()] * 6
    for steps in ([1] * 6, [3, 1, 5, 2, 20, 4]):
        momentum = [None if at == 1 else rng.normal(0, 0.1, trainer.layout.size) for at in range(6)]
        momentum = [None if one is None else one.astype(np.float32) for one in momentum]
        for node, *job in zip(nodes, weights, steps, momentum, strict=True):
            if isinstance(node, BatchedLearner):
                node.begin(*job)
        for at, job in enumerate(zip(weights, steps, momentum, strict=True)):
            found, expected = nodes[at].step(*job), alone[at].step(*job)
            np.testing.assert_allclose(found.delta, expected.delta, atol=1e-5, rtol=1e-4)
            assert found.loss == pytest.approx(expected.loss, rel=1e-4)
            assert (found.steps, found.learning_rate) == (steps[at], expected.learning_rate)
            weights[at] = weights[at] + expected.delta
    evaluations = [learner.evaluate(own) for learner, own in zip(alone, weights, strict=True)]
    assert nodes[0].evaluate(weights[0]).loss == pytest.approx(evaluations[0].loss, rel=1e-4)
    for found, expected in zip(trainer.evaluate_all(np.stack(weights)), evaluations, strict=True):
        assert found.accuracy == pytest.approx(expected.accuracy)
        assert found.loss == pytest.approx(expected.loss, rel=1e-4)


@pytest.mark.parametrize("name", ["perceptron", "mlp"])
def test_the_same_calls_give_the_same_bits(trainers, name):
    deltas = []
    for _ in range(2):
        trainer = trainers(STACKED[name])
        nodes = [trainer.learner(seed=at, rows=np.arange(at, 60)) for at in range(5)]
        for node in nodes:
            node.begin(trainer.initial(), 3, None)
        deltas.append([node.step(trainer.initial(), 3, None).delta for node in nodes])
    np.testing.assert_array_equal(*deltas)


def test_the_loop_is_compiled_and_without_torchscript_gives_the_same_steps(trainers, monkeypatch):
    compile_loop, loops = stack._compile_loop, []

    def spy(*arguments):
        loops.append(compile_loop(*arguments))
        return loops[-1]

    def delta():
        trainer = trainers(STACKED["perceptron"])
        assert trainer.size == 6
        return trainer.learner(seed=0, rows=np.arange(40)).step(trainer.initial(), 3, None).delta

    monkeypatch.setattr(stack, "_compile_loop", spy)
    compiled = delta()
    assert isinstance(loops[-1], torch.jit.ScriptFunction)
    monkeypatch.delattr(torch.jit._trace, "trace")
    np.testing.assert_allclose(delta(), compiled, atol=1e-7)
    assert not isinstance(loops[-1], torch.jit.ScriptFunction)


def test_begin_copies_its_arguments_and_uncollected_jobs_are_dropped(trainers):
    trainer = trainers(STACKED["perceptron"])
    node, same, killed = (trainer.learner(seed=s, rows=np.arange(90)) for s in (5, 5, 6))
    x, momentum = trainer.initial(), np.full(trainer.layout.size, 0.1, np.float32)
    expected = same.step(read_only(x), 3, read_only(momentum)).delta
    for _ in range(3):
        killed.begin(x, 4, None)
    node.begin(x, 3, momentum)
    x.fill(9)
    momentum.fill(9)
    np.testing.assert_allclose(node.step(x, 3, momentum).delta, expected, atol=1e-6)
    assert killed.step(x, 4, None).steps == 4


@pytest.mark.parametrize("name", ["perceptron", "mlp", "dropout"])
def test_a_non_finite_step_fails_only_its_own_node(trainers, name):
    trainer = trainers((STACKED | ALONE)[name])
    good = trainer.initial()
    bad, endless = np.full_like(good, np.nan), np.full_like(good, np.inf)
    nodes = [trainer.learner(seed=at, rows=np.arange(90)) for at in range(4)]
    jobs = [(good, 1, None), (bad, 1, None), (good, 1, endless), (good, 1, None)]
    for node, job in zip(nodes, jobs, strict=True):
        if isinstance(node, BatchedLearner):
            node.begin(*job)
    with pytest.raises(LearnerError, match=r"^loss is nan in local step 1 of 1$"):
        nodes[1].step(*jobs[1])
    with pytest.raises(LearnerError, match=r"^weights are not finite after 1 local steps$"):
        nodes[2].step(*jobs[2])
    with pytest.raises(LearnerError, match=r"^loss is nan in local step 2 of 3$"):
        nodes[2].step(good, 3, endless)
    for node in nodes:
        assert np.isfinite(node.step(good, 1, None).delta).all()


@pytest.mark.parametrize("name", ["perceptron", "dropout"])
def test_a_large_test_set_is_subsampled_deterministically(trainers, monkeypatch, name):
    monkeypatch.setattr(batched, "TEST_ROWS", 10)
    trainer = trainers((STACKED | ALONE)[name])
    weights = np.random.default_rng(0).normal(0, 1, (3, trainer.layout.size)).astype(np.float32)
    found = [trainer.evaluate(row) for row in weights]
    for _ in range(2):
        at_once = [one.accuracy for one in trainer.evaluate_all(weights)]
        np.testing.assert_allclose(at_once, [one.accuracy for one in found])
    assert {one.samples for one in found} == {10}


def test_a_tasks_own_accuracy_is_what_counts(trainers):
    trainer = trainers(task(relu(), metrics=lambda o, t: {"accuracy": 0.25, "rows": len(o)}))
    assert trainer.size == 6
    assert trainer.evaluate_all(trainer.initial()[None])[0].accuracy == 0.25
    assert trainer.evaluate(trainer.initial()).metrics == {"rows": 37}


def test_an_unstackable_task_falls_back_with_a_warning(trainers, caplog):
    def loss(outputs, targets):
        return nn.functional.cross_entropy(outputs, targets) * (1 if outputs.sum() > 0 else 2)

    with caplog.at_level(logging.WARNING):
        trainer = trainers(task(relu(), loss=loss))
    assert trainer.size == 1
    assert "made-up: nodes are trained one by one, not as a batch: training:" in caplog.text
    node = trainer.learner(seed=0, rows=np.arange(30))
    assert node.step(trainer.initial(), 2, None).steps == 2


def test_a_node_without_samples_is_refused(trainers):
    with pytest.raises(TaskError, match="rows is empty"):
        trainers(STACKED["mlp"]).learner(seed=0, rows=np.array([], np.intp))


def test_closing_ends_the_thread():
    before = set(threading.enumerate())
    trainer = BatchedTrainer(STACKED["perceptron"], swarm="test", nodes=4)
    (thread,) = set(threading.enumerate()) - before
    trainer.close()
    assert not thread.is_alive()


def test_batches_suit_the_cache():
    assert [default_stack_size(d) for d in (10, 2410, 101_770, 10**7)] == [256, 128, 8, 8]
