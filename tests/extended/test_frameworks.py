"""Loops in JAX and in Keras, each with five of the ten digits, learn all ten together."""

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest

import p2pfl
from p2pfl.learning.datasets import digits

os.environ["KERAS_BACKEND"] = "jax"
jax = pytest.importorskip("jax", reason="needs jax: pip install '.[frameworks]'")
keras = pytest.importorskip("keras", reason="needs keras: pip install '.[frameworks]'")

STEPS = 20
DEADLINE_S = 240


@pytest.fixture
def swarms(tmp_path, request):
    def start(first_weights):
        found = []
        for name in "ab":
            peers = [swarm.address for swarm in found]
            options = {"bind": "127.0.0.1", "mdns": False, "state_dir": tmp_path / name}
            found.append(p2pfl.join("digits", first_weights, peers=peers, quiet=True, **options))
            request.addfinalizer(found[-1].close)
        return found

    return start


def batches(half, rng):
    x, y = digits().train
    rows = np.flatnonzero(y // 5 == half)
    for _ in range(STEPS):
        batch = rng.choice(rows, 16)
        yield x[batch], y[batch]


def until_learnt(cycle, accuracy):
    deadline = time.monotonic() + DEADLINE_S
    for done in count(1):
        cycle()
        if done % 10 == 0 and min(accuracy(0), accuracy(1)) > 0.9:
            return
        assert time.monotonic() < deadline, (accuracy(0), accuracy(1))


class Linear(NamedTuple):
    weight: np.ndarray
    bias: np.ndarray


@jax.jit
def sgd_step(model, x, y, rate=0.05):
    def loss(model):
        scores = jax.nn.log_softmax(x @ model.weight + model.bias)
        return -(scores * jax.nn.one_hot(y, 10)).sum(axis=1).mean()

    return jax.tree.map(lambda value, slope: value - rate * slope, model, jax.grad(loss)(model))


def test_two_jax_loops_learn_all_digits_and_keep_their_pytree(swarms):
    models = [Linear(jax.numpy.zeros((64, 10)), jax.numpy.zeros(10))] * 2
    nodes = swarms(models[0])
    rng = np.random.default_rng(0)

    def cycle():
        for half, swarm in enumerate(nodes):
            for x, y in batches(half, rng):
                models[half] = sgd_step(models[half], x, y)
            models[half] = swarm.mix(models[half], steps=STEPS)

    def accuracy(half):
        x, y = digits().test
        mixed = nodes[half].sync()
        return ((x @ mixed.weight + mixed.bias).argmax(axis=1) == y).mean()

    until_learnt(cycle, accuracy)
    assert isinstance(models[0], Linear)


def build():
    keras.utils.set_random_seed(0)
    layers = [keras.layers.Dense(32, activation="relu"), keras.layers.Dense(10)]
    model = keras.Sequential([keras.Input((64,)), *layers])
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(0.05), loss)
    return model


def test_two_keras_loops_learn_all_digits(swarms):
    *models, tested = (build() for _ in range(3))
    nodes = swarms(tested.weights)
    rng = np.random.default_rng(0)

    def cycle():
        for half, (model, swarm) in enumerate(zip(models, nodes, strict=True)):
            for x, y in batches(half, rng):
                model.train_on_batch(x, y)
            model.set_weights(swarm.mix(model.weights, steps=STEPS))

    def accuracy(half):
        x, y = digits().test
        tested.set_weights(nodes[half].sync())
        return (np.asarray(tested(x)).argmax(axis=1) == y).mean()

    until_learnt(cycle, accuracy)


def result_of_epochs(nodes, step):
    """Run `step(half, x, y, rate)` in a thread for each node, and return their one result."""

    def train(half):
        loader = list(batches(half, np.random.default_rng(half)))
        with nodes[half] as swarm:
            for epoch in swarm.epochs(20, loader, wait_for=2):
                for x, y in epoch:
                    step(half, x, y, 0.3 * (1 - swarm.progress))
                    Event().wait(0.01)  # or the run would be over within a few exchanges
            return swarm.result()

    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(train, range(2))
    np.testing.assert_equal(first, second)
    return first


def test_two_jax_loops_end_their_epochs_with_one_model(swarms):
    models = [Linear(jax.numpy.zeros((64, 10)), jax.numpy.zeros(10))] * 2
    nodes = swarms(models[0])

    def step(half, x, y, rate):
        models[half] = nodes[half].mix(sgd_step(models[half], x, y, rate))

    result = result_of_epochs(nodes, step)
    x, y = digits().test
    assert ((x @ result.weight + result.bias).argmax(axis=1) == y).mean() > 0.85


def test_two_keras_loops_end_their_epochs_with_one_model(swarms):
    *models, tested = (build() for _ in range(3))
    nodes = swarms(tested.weights)

    def step(half, x, y, rate):
        model = models[half]
        model.optimizer.learning_rate = rate
        model.train_on_batch(x, y)
        model.set_weights(nodes[half].mix(model.weights))

    tested.set_weights(result_of_epochs(nodes, step))
    x, y = digits().test
    assert (np.asarray(tested(x)).argmax(axis=1) == y).mean() > 0.85


def test_the_manuals_fit_keeps_one_best_and_one_last_model(swarms, tmp_path):
    page = (Path(__file__).parents[2] / "docs/training-loop.md").read_text()
    (example,) = (one for one in re.findall(r"```py\n(.*?)```", page, re.S) if "model.fit" in one)
    models = [build(), build()]
    nodes = swarms(models[0].weights)

    def train(half):
        x, y = (one[digits().train[1] // 5 == half] for one in digits().train)
        y = y.astype(np.int32)  # JAX warns of int64
        model, path = models[half], tmp_path / f"{half}.weights.h5"
        given = {"model": model, "x": x[100:], "y": y[100:], "x_val": x[:100], "y_val": y[:100]}
        given |= {"np": np, "p2pfl": SimpleNamespace(join=lambda *_, **__: nodes[half])}
        exec(example.replace("best.weights.h5", path.as_posix()), given)
        last = model.get_weights()
        model.load_weights(path)
        return last, model.get_weights()

    with ThreadPoolExecutor(2) as pool:
        np.testing.assert_equal(*pool.map(train, range(2)))
    x, y = digits().test
    assert (np.asarray(models[0](x)).argmax(axis=1) == y).mean() > 0.85
