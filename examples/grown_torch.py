"""A changed torch model that begins with the weights of its predecessor.

    p2pfl export anna old.npz
    p2pfl node examples/grown_torch.py --swarm kitchen --name anna --state-dir anna-2

The old model was `Sequential(Linear(64, 32), ReLU(), Linear(32, 9))`. This has one more layer, and
one more class. Every device needs the same old.npz beside this file, also at later starts.
"""

from pathlib import Path

import numpy as np
from torch import nn

from p2pfl.learning.datasets import digits


def model() -> nn.Module:
    net = nn.Sequential(
        nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 10)
    )
    new = {name: tensor.numpy() for name, tensor in net.state_dict().items()}  # no copies
    with np.load(Path(__file__).with_name("old.npz")) as old:
        new["0.weight"][:], new["0.bias"][:] = old["0.weight"], old["0.bias"]
        # After a ReLU, an identity layer changes no output
        new["2.weight"][:], new["2.bias"][:] = np.eye(32), 0
        # The old classes keep their numbers. Names would be sorted, so list them in `classes`
        new["4.weight"][:9], new["4.bias"][:9] = old["2.weight"], old["2.bias"]
        new["4.weight"][9:], new["4.bias"][9:] = 0, 0
    return net


def train_data() -> tuple[np.ndarray, np.ndarray]:
    return digits().train


def test_data() -> tuple[np.ndarray, np.ndarray]:
    return digits().test
