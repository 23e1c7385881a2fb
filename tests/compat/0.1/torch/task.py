import numpy as np
from torch import nn


def model():
    net = nn.Sequential(
        nn.Linear(2, 4), nn.ReLU(), nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)
    )
    net[0].requires_grad_(False)
    return net


def train_data():
    x = np.random.default_rng(0).standard_normal((64, 2), dtype=np.float32)
    return x, (x.sum(axis=1) > 0).astype(np.int64)


test_data = train_data
