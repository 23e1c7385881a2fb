"""The task of `staleness.py`: a perceptron in numpy on Fashion-MNIST, whose rate may fall.

As with a task's scheduler, each node's rate follows its own steps, and survives a restart.
"""

import math
import os

import numpy as np

from p2pfl.learning.numpy_learner import MLP
from p2pfl.ports import Evaluation, Learner, Update

RATE, BATCH, LAST_SHARE = 0.05, 32, 0.02


def _read(split):
    with np.load(f"{os.environ['STALENESS_DATA']}/{split}.npz") as file:
        return tuple(file.values())


def train_data():
    return _read("train")


def test_data():
    return _read("t10k")


def model():
    return MLP(196, 16, 10)


class ScheduledSgd(Learner):
    is_plain_sgd = True

    def __init__(self, model, train, test, swarm_seed, seed):
        self.model, self.train, self.test, self.swarm_seed = model, train, test, swarm_seed
        self.layout, self.samples = model.layout, len(train[1])
        self.rng = np.random.default_rng(seed)
        self.steps, self.decay_steps = 0, float(os.environ["DECAY_STEPS"])

    def initial(self):
        return self.model.initial(np.random.default_rng(self.swarm_seed))

    def step(self, weights, steps, momentum):
        cosine = math.cos(math.pi * min(self.steps / self.decay_steps, 1))
        rate = RATE * max((1 + cosine) / 2, LAST_SHARE)
        now, gradient, (x, y) = weights.copy(), np.empty_like(weights), self.train
        views, gradient_views = self.layout.views(now), self.layout.views(gradient)
        for rows in self.rng.integers(len(y), size=(steps, BATCH)):
            loss = self.model.gradient(views, x[rows], y[rows], gradient_views)
            now -= rate * (gradient if momentum is None else gradient + momentum)
        self.steps += steps
        return Update(now - weights, steps, float(loss), rate)

    def evaluate(self, weights):
        x, y = self.test
        accuracy = (self.model.outputs(self.layout.views(weights), x).argmax(1) == y).mean()
        return Evaluation(1 - accuracy, accuracy, len(y))

    def state(self):
        return {"steps": np.array([self.steps])}

    def restore(self, state):
        self.steps = int(state["steps"][0]) if state else 0


learner = ScheduledSgd
