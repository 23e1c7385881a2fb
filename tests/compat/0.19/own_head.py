import numpy as np
from torch import nn


def model():
    return nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2))


def shared(name):
    return name.startswith("0.")


def train_data():
    x = np.arange(128, dtype=np.float32).reshape(32, 4) % 7
    return x, (x[:, 0] > 3).astype(np.int64)


test_data = train_data
