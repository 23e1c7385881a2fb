"""A changed numpy model that begins with the weights of its predecessor, `MLP(64, 32, 9)`.

    p2pfl export anna old.npz
    p2pfl node examples/grown_numpy.py --swarm kitchen --name anna --state-dir anna-2

It has one more layer, and one more class. Every device needs the same old.npz beside this file,
also at later starts.
"""

from pathlib import Path

import numpy as np

from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP


class Grown(MLP):
    def initial(self, rng: np.random.Generator) -> np.ndarray:
        weights = super().initial(rng)
        new = self.layout.views(weights)
        with np.load(Path(__file__).with_name("old.npz")) as old:
            new["weight1"][:], new["bias1"][:] = old["weight1"], old["bias1"]
            # After a relu, an identity layer changes no output
            new["weight2"][:] = np.eye(32)
            # The old classes keep their numbers. Names would be sorted, so list them in `classes`
            new["weight3"][:, :9], new["bias3"][:9] = old["weight2"], old["bias2"]
            new["weight3"][:, 9:] = 0
        return weights


def model() -> MLP:
    return Grown(64, 32, 32, 10)


def train_data() -> tuple[np.ndarray, np.ndarray]:
    return digits().train


def test_data() -> tuple[np.ndarray, np.ndarray]:
    return digits().test
