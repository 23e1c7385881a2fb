import numpy as np

from p2pfl.learning.numpy_learner import MLP

Y = np.arange(400) % 4
X = (2.5 * np.eye(4)[Y] + np.random.default_rng(0).normal(size=(400, 4))).astype(np.float32)


class Site:
    """The task of a site that has a single class."""

    def __init__(self, label):
        self.train_data, self.test_data = (X[label == Y], Y[label == Y]), (X, Y)

    def model(self):
        return MLP(4, 4)
