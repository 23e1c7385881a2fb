"""Tables, named classes, data that change, and scikit-learn's estimators."""

import os
import re

import numpy as np
import pandas as pd
import pytest
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import Perceptron, SGDClassifier, SGDRegressor
from sklearn.neural_network import MLPClassifier

from p2pfl.errors import TaskError
from p2pfl.learning.datasets import load_folder
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import Task, build_learner
from tests.learning.test_learner import data, perceptron

TABLE = pd.DataFrame({"age": [0.2, 0.5, 0.9], "smokes": [True, False, True]})
PETS = pd.Series(["dog", "cat", "dog"])


def learner(model, train, test=None, **options):
    task = Task(name="t", model=model, train_data=train, test_data=test or train, **options)
    return build_learner(task, swarm="s", seed=0)


def test_columns_classes_and_preprocessing_are_facts_of_the_model():
    made = learner(lambda: MLP(2, 2), lambda: (TABLE, PETS), preprocessing={"mean": np.ones(1)})
    facts = {"classes": "cat, dog", "columns": "age, smokes", "preprocessing": '{"mean": [1.0]}'}
    assert made.layout.facts == facts
    plain = learner(lambda: MLP(2, 2), lambda: ([[0.2, 1], [0.5, 0], [0.9, 1]], [1, 0, 1]))
    assert made.evaluate(made.initial()) == plain.evaluate(made.initial())


@pytest.mark.parametrize(
    ("x", "y", "message"),
    [
        (TABLE.assign(smokes=["yes", "no", "no"]), PETS, "column 'smokes' of x is not numeric"),
        (TABLE.assign(age=[1, None, 2]), PETS, "column 'age' of x has NaN in 1 of 3 rows"),
        (TABLE[["smokes", "age"]], PETS, "has the columns 'smokes, age', expected 'age, smokes'"),
        (TABLE, ["cat", "cow", "cat"], "y has the class 'cow', expected one of cat, dog"),
    ],
)
def test_a_mistake_in_a_table_names_its_column(x, y, message):
    with pytest.raises(TaskError, match=re.escape(message)):
        learner(lambda: MLP(2, 2), lambda: (TABLE, PETS), lambda: (x, y))


@pytest.mark.parametrize("model", [perceptron, lambda: MLP(6, 3), SGDClassifier])
def test_a_growing_folder_is_learnt_and_its_old_files_are_forgotten(model, tmp_path):
    x = data()[0]
    np.savez(tmp_path / "monday.npz", x=x[:30], y=np.full(30, 0))
    made = learner(model, lambda: load_folder(tmp_path, 7), lambda: (x, [2] * 40), reload_every_s=1)
    assert made.reload() == ""
    np.savez(tmp_path / "tuesday.npz", x=x, y=np.full(40, 2))
    (tmp_path / "unfinished.npz").write_bytes(b"PK")
    assert made.reload() == "70 training samples: 40 new, 0 forgotten"
    os.utime(tmp_path / "monday.npz", (0, 0))
    assert made.reload() == "40 training samples: 0 new, 30 forgotten"
    np.savez(tmp_path / "wednesday.npz", x=x, y=np.full(40, 9))
    with pytest.raises(TaskError, match="y has class 9"):
        made.reload()
    start = made.initial()
    assert made.evaluate(start + made.step(start, 50, None).delta).accuracy > 0.9


@pytest.mark.ci_cases("SGDRegressor")
@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [SGDClassifier, Perceptron, SGDRegressor, lambda: MLPClassifier(8, learning_rate_init=0.03)],
)
def test_an_estimator_starts_equal_everywhere_learns_and_resumes(model):
    def samples(seed):
        x = data(200, seed)[0]
        return lambda: (x, x[:, 0] if model is SGDRegressor else x[:, :3].argmax(1))

    made, again, other = (learner(model, samples(seed)) for seed in (0, 0, 1))
    np.testing.assert_array_equal(made.initial(), other.initial())
    weights = made.initial() + made.step(made.initial(), 100, None).delta
    found = other.evaluate(weights)
    assert (found.accuracy or found.metrics["r2"]) > 0.85
    again.restore(made.state())
    pushed = again.step(weights, 1, np.ones_like(weights)).delta
    np.testing.assert_allclose(pushed + 1, made.step(weights, 1, None).delta, atol=1e-4)


def test_an_estimator_without_weights_is_refused():
    with pytest.raises(TaskError, match="expected an estimator with partial_fit"):
        learner(RandomForestClassifier, data)
