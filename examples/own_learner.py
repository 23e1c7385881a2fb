"""Logistic regression with a learner of your own, as any other framework would need one.

p2pfl node examples/own_learner.py --swarm tumours
"""

import numpy as np

from p2pfl.core.parameters import Entry, Layout
from p2pfl.errors import LearnerError
from p2pfl.learning.datasets import breast_cancer
from p2pfl.ports import Evaluation, Learner, Update

RATE = 0.1


def train_data():
    return breast_cancer().train


def test_data():
    return breast_cancer().test


def model():
    return lambda weights, x: x @ weights[:-1] + weights[-1]


class Logistic(Learner):
    layout = Layout((Entry("coef", (30,)), Entry("intercept", (1,))))

    def __init__(self, model, train, test, swarm_seed, seed):
        self.model = model
        self.train = train
        self.test = test
        self.rng = np.random.default_rng(seed)

    def initial(self):  # equal on all nodes: draw from swarm_seed, if at all
        return np.zeros(self.layout.size, np.float32)

    def step(self, weights, steps, momentum):
        x, y = self.train
        now = weights.copy()
        for _ in range(steps):
            batch = self.rng.integers(len(y), size=16)
            error = (1 + np.tanh(self.model(now, x[batch]) / 2)) / 2 - y[batch]
            now -= RATE * np.append(error @ x[batch], error.sum()) / len(batch)
            if momentum is not None:
                now -= RATE * momentum
        if not np.isfinite(now).all():
            raise LearnerError("the weights are not finite")
        return Update(now - weights, steps, self.score(now, x[batch], y[batch]).loss, RATE)

    def evaluate(self, weights):
        return self.score(weights, *self.test)

    def score(self, weights, x, y):
        margin = (2 * y - 1) * self.model(weights, x)
        return Evaluation(np.logaddexp(0, -margin).mean(), (margin > 0).mean(), len(y))


learner = Logistic
