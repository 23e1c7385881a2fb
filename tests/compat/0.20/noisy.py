import numpy as np

from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP

X, Y = (part[:120] for part in digits().train)
IS_WRONG = np.arange(120) % 5 < 2
monitor = "accuracy", "max"
learning_rate = 0.5


def model():
    return MLP(64, 10)


def train_data():
    return X, np.where(IS_WRONG, np.arange(120) * 7 // 3 % 10, Y)


def test_data():
    return digits().test
