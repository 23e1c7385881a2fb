"""A task for `swarm_fuzz` whose model has a matrix that is worth an exchange of low rank."""

import numpy as np

from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP


def train_data() -> tuple[np.ndarray, np.ndarray]:
    return digits().train


def test_data() -> tuple[np.ndarray, np.ndarray]:
    return digits().test


def model() -> MLP:
    return MLP(64, 96, 10)
