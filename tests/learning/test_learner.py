"""What every learner promises (`ports.Learner`), in torch whatever the optimizer."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.parameters import read_only
from p2pfl.errors import LearnerError
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.learning.task import Task, build_learner


def perceptron():
    return nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 3))


PLAIN = {"numpy": {"model": lambda: MLP(6, 5, 3)}, "torch": {"model": perceptron}}
OPTIMIZERS = {
    "SGD": lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9),
    "Adam": lambda parameters: torch.optim.Adam([{"params": parameters, "lr": 0.01}], lr=1.0),
    "AdamW": lambda parameters: torch.optim.AdamW(parameters, lr=0.01, fused=True),
    "RMSprop": lambda parameters: torch.optim.RMSprop(parameters, lr=0.01, foreach=False),
    "LBFGS": lambda parameters: torch.optim.LBFGS(parameters, lr=0.1, max_iter=3),
}
ALL = (
    PLAIN
    | {"quadratic": {}}
    | {name: {"model": perceptron, "optimizer": one} for name, one in OPTIMIZERS.items()}
)


def data(rows=40, seed=0):
    """Read-only, as those that come with p2pfl."""
    rng = np.random.default_rng(seed)
    x, y = rng.standard_normal((rows, 6), dtype=np.float32), rng.integers(3, size=rows)
    x.flags.writeable = y.flags.writeable = False
    return x, y


def learner(kind, *, swarm="swarm", seed=2, **options):
    if kind == "quadratic":
        return Quadratic(np.arange(5, dtype=np.float32), np.full(5, 2, np.float32), 0.1)
    given = {"train_data": data, "test_data": data} | ALL[kind] | options
    return build_learner(Task(name="made-up", **given), swarm=swarm, seed=seed)


@pytest.mark.parametrize("kind", PLAIN)
@pytest.mark.parametrize("decay", [0.0, 0.3])
def test_a_step_is_the_formula_with_the_gradient_of_the_loss(kind, decay):
    made = learner(kind, batch_size=40, learning_rate=0.2, weight_decay=decay)
    weights, rng = made.initial(), np.random.default_rng(0)
    update = made.step(read_only(weights), 1, None)
    gradient = update.delta / -0.2 - decay * weights
    for way in (gradient, *rng.normal(0, 0.1, (3, weights.size)).astype(np.float32)):
        up, down = (made.evaluate(weights + h * way).loss for h in (0.01, -0.01))
        assert (up - down) / 0.02 == pytest.approx(gradient @ way, rel=0.01, abs=1e-3)
    momentum = np.linspace(-1, 1, weights.size, dtype=np.float32)
    pushed = made.step(weights, 1, read_only(momentum)).delta
    np.testing.assert_allclose(pushed, update.delta - 0.2 * momentum, atol=1e-6)
    assert (update.steps, update.learning_rate) == (1, 0.2)


@pytest.mark.parametrize("kind", PLAIN)
def test_several_steps_are_single_steps_one_after_the_other(kind):
    once, singly = learner(kind), learner(kind)
    start = once.initial()
    momentum = np.full_like(start, 0.1)
    update = once.step(start, 5, momentum)
    weights, losses = start, []
    for _ in range(5):
        single = singly.step(weights, 1, momentum)
        weights = weights + single.delta
        losses.append(single.loss)
    np.testing.assert_allclose(start + update.delta, weights, atol=1e-6)
    assert update.loss == pytest.approx(np.mean(losses))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ALL)
def test_step_and_evaluate_leave_weights_and_earlier_deltas_alone(kind):
    made = learner(kind)
    weights = made.initial()
    kept = weights.copy()
    first = made.step(read_only(weights), 3, None)
    delta = first.delta.copy()
    made.evaluate(read_only(weights))
    made.step(read_only(weights), 3, None)
    np.testing.assert_array_equal(weights, kept)
    np.testing.assert_array_equal(first.delta, delta)
    np.testing.assert_array_equal(made.initial(), kept)


@pytest.mark.parametrize("kind", PLAIN)
def test_learners_of_one_swarm_start_equal_and_step_by_their_own_seeds(kind):
    torch.manual_seed(0)
    one = learner(kind, seed=1)
    torch.manual_seed(99)
    other, stranger = learner(kind, seed=2), learner(kind, swarm="another")
    np.testing.assert_array_equal(one.initial(), other.initial())
    assert not np.array_equal(one.initial(), stranger.initial())
    steps = [x.step(one.initial(), 2, None).delta for x in (one, other, learner(kind, seed=1))]
    assert not np.array_equal(steps[0], steps[1])
    np.testing.assert_array_equal(steps[0], steps[2])


@pytest.mark.parametrize("kind", ALL)
def test_training_that_is_not_finite_raises_and_the_next_step_is_that_of_a_new_learner(kind):
    made, fresh = (learner(kind, batch_size=40) for _ in range(2))
    good = made.initial()
    with pytest.raises(LearnerError, match="loss is nan in local step 1 of 3"):
        made.step(np.full_like(good, np.nan), 3, None)
    with pytest.raises(LearnerError, match="weights are not finite after 1 local steps"):
        made.step(good, 1, np.full_like(good, np.inf))
    after, expected = made.step(good, 1, None), fresh.step(good, 1, None)
    np.testing.assert_allclose(after.delta, expected.delta, atol=1e-5)
    assert after.learning_rate == expected.learning_rate < 1
    assert np.isnan(made.evaluate(np.full_like(good, np.nan)).loss)


@pytest.mark.slow
@pytest.mark.parametrize("kind", PLAIN)
def test_a_separable_task_is_learnt_and_batched_evaluation_agrees(kind):
    x, _ = data(400)
    given = {name: lambda: (x, x[:, :3].argmax(axis=1)) for name in ("train_data", "test_data")}
    made = learner(kind, learning_rate=0.3, **given)
    weights = made.initial()
    before = made.evaluate(weights)
    weights += made.step(weights, 500, None).delta
    whole = made.evaluate(weights)
    assert whole.accuracy > 0.9 > before.accuracy
    assert whole.loss < before.loss
    given["eval_batch_size"] = 7
    parts = learner(
        kind, metrics=lambda o, t: {"rows": len(o), "right": (o.argmax(1) == t).mean()}, **given
    ).evaluate(weights)
    assert (parts.loss, parts.accuracy) == pytest.approx((whole.loss, whole.accuracy))
    assert parts.metrics == {"rows": 400, "right": pytest.approx(whole.accuracy)}
    assert parts.samples == 400


@pytest.mark.parametrize("kind", PLAIN)
def test_a_users_accuracy_replaces_the_usual_one(kind):
    made = learner(kind, metrics=lambda o, t: {"accuracy": 0.125})
    evaluation = made.evaluate(made.initial())
    assert (evaluation.accuracy, evaluation.metrics) == (0.125, {})
