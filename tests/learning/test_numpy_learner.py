"""Numpy models have the gradients of their losses, and data that do not fit them are refused."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import TaskError
from p2pfl.learning.numpy_learner import MLP, NumpyModel, SoftmaxRegression, cross_entropy
from p2pfl.learning.task import Task, build_learner

MODELS = [SoftmaxRegression(5, 3), MLP(5, 4, 3), MLP(5, 4, 6, 3)]


def reference_loss(model, vector, x, y):
    """The loss in float64, written as its definition."""
    arrays = [a.astype(np.float64) for a in model.layout.views(vector).values()]
    for weight, bias in zip(arrays[:-2:2], arrays[1:-2:2], strict=True):
        x = np.maximum(x @ weight + bias, 0)
    x = x @ arrays[-2] + arrays[-1]
    return np.mean(np.log(np.exp(x).sum(axis=1)) - x[np.arange(len(y)), y])


def gradient_of(model, vector, x, y):
    out = np.full_like(vector, np.nan)
    loss = model.gradient(model.layout.views(vector), x, y, model.layout.views(out))
    return loss, out


@pytest.mark.parametrize("model", MODELS, ids=str)
@pytest.mark.parametrize("seed", range(2))
def test_the_gradient_agrees_with_finite_differences_and_changes_no_argument(model, seed):
    rng = np.random.default_rng(seed)
    x, y = rng.standard_normal((7, 5), dtype=np.float32), rng.integers(3, size=7)
    vector = model.initial(rng) + 0.1 * rng.standard_normal(model.layout.size, dtype=np.float32)
    before = vector.copy(), x.copy(), y.copy()
    loss, got = gradient_of(model, vector, x, y)
    for now, then in zip((vector, x, y), before, strict=True):
        np.testing.assert_array_equal(now, then)
    assert loss == pytest.approx(reference_loss(model, vector, x, y), rel=1e-5)
    wide, step = vector.astype(np.float64), 1e-6
    for at in range(vector.size):
        up, down = wide.copy(), wide.copy()
        up[at] += step
        down[at] -= step
        slope = reference_loss(model, up, x, y) - reference_loss(model, down, x, y)
        assert got[at] == pytest.approx(slope / (2 * step), abs=1e-4)


@given(st.integers(1, 8), st.integers(2, 6), st.floats(0, 1e6), st.integers(0, 99))
def test_the_loss_is_finite_for_any_finite_scores(rows, classes, scale, seed):
    rng = np.random.default_rng(seed)
    scores = (scale * rng.standard_normal((rows, classes))).astype(np.float32)
    loss = cross_entropy(scores, rng.integers(classes, size=rows))
    assert np.isfinite(loss)
    np.testing.assert_allclose(scores.sum(axis=1), 0, atol=1e-5)


def test_initial_weights_have_he_variance_and_zero_biases():
    model = MLP(400, 200, 200)
    for name, array in model.layout.views(model.initial(np.random.default_rng(0))).items():
        if array.ndim == 1:
            assert not array.any()
        else:
            assert array.std() == pytest.approx(np.sqrt(2 / array.shape[0]), rel=0.02), name


@pytest.mark.parametrize("model", MODELS, ids=str)
def test_stacked_gradients_match_single_ones(model):
    rng = np.random.default_rng(0)
    x, y = rng.standard_normal((6, 4, 5), dtype=np.float32), rng.integers(3, size=(6, 4))
    vectors = np.stack([model.initial(rng) for _ in range(6)])
    losses, gradients = gradient_of(model, vectors, x, y)
    for at, job in enumerate(zip(vectors, x, y, strict=True)):
        loss, gradient = gradient_of(model, *job)
        assert losses[at] == pytest.approx(loss, rel=1e-5)
        np.testing.assert_allclose(gradients[at], gradient, atol=1e-6)


def test_the_models_implement_the_protocol():
    assert all(isinstance(model, NumpyModel) for model in MODELS)
    assert not isinstance(object(), NumpyModel)


@pytest.mark.parametrize(
    ("x", "y", "message"),
    [
        (np.zeros((4, 7)), np.zeros(4, int), r"x of shape \(4, 7\) does not fit MLP\(widths=\(6"),
        (np.zeros((4, 6)), np.array([0, 1, 2, 3]), r"y has class 3, .* classes must be 0 .. 2"),
        (np.zeros((4, 6)), np.zeros((4, 1), int), r"y has dtype int64 and shape \(4, 1\)"),
        (np.zeros((4, 6)), np.zeros(4), r"y has dtype float32 and shape \(4,\)"),
    ],
)
@pytest.mark.parametrize("where", ["train_data", "test_data"])
def test_data_that_do_not_fit_the_model_are_refused_at_once(x, y, message, where):
    good = np.zeros((4, 6)), np.zeros(4, int)
    given = {"train_data": lambda: good, "test_data": lambda: good} | {where: lambda: (x, y)}
    with pytest.raises(TaskError, match=rf"{where}\(\): " + message):
        build_learner(Task(name="made-up", model=lambda: MLP(6, 5, 3), **given), swarm="r", seed=0)


def test_further_data_are_checked_without_drawing_the_weights_again():
    draws = []

    class Counted(MLP):
        def initial(self, rng):
            draws.append(rng)
            return super().initial(rng)

    good = np.zeros((4, 6)), np.zeros(4, int)
    task = Task(
        name="made-up", model=lambda: Counted(6, 3), train_data=lambda: good, test_data=lambda: good
    )
    learner = build_learner(task, swarm="r", seed=0)
    draws.clear()
    learner.use_test((np.ones((9, 6)), np.ones(9, int)))
    with pytest.raises(TaskError, match="y has class 3"):
        learner.use_test((np.ones((9, 6)), np.full(9, 3)))
    assert draws == []
