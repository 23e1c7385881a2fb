import numpy as np

from p2pfl.learning.numpy_learner import MLP

X = (np.arange(240, dtype=np.float32) ** 2 % 251).reshape(60, 4) / 251
Y = (X[:, 0] > 0.5).astype(np.int64)
HELD_OUT = np.arange(60) % 3 == 0


def model():
    return MLP(4, 2)


def train_data():
    return X[~HELD_OUT], Y[~HELD_OUT]


def test_data():
    return X[HELD_OUT], Y[HELD_OUT]
