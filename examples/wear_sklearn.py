"""Machines predict their tool's wear, a regression with scikit-learn; no torch, for a Raspberry Pi.

    p2pfl node examples/wear_sklearn.py --swarm wear

READINGS names a folder into which the machine writes `.npz` files with x and y; the node learns
from those of the last 30 days. Without it, readings are made up by Taylor's tool life equation.
"""

import os

import numpy as np
from sklearn.neural_network import MLPRegressor

from p2pfl.learning.datasets import load_folder

reload_every_s = 10


def made_up(count, seed):
    rng = np.random.default_rng(seed)
    speed, feed, hours = x = rng.uniform(0.5, 1.5, (3, count))
    return 2 * (x.T - 1), hours * speed**3 * feed / 2 + rng.normal(0, 0.05, count)


def train_data():
    folder = os.environ.get("READINGS")
    return load_folder(folder, max_age_days=30) if folder else made_up(2000, seed=1)


def test_data():
    return made_up(500, seed=2)


def model():
    return MLPRegressor(hidden_layer_sizes=(32,), learning_rate_init=0.003)
