"""Hospitals with different instruments tell tumours apart; each keeps its own normalisation.

    HOSPITAL=1 p2pfl node examples/tumours.py --swarm tumours --shard 1/3

The tumours are real (Wisconsin); each HOSPITAL's instrument is simulated by a scale and an offset.
"""

import os
from collections import OrderedDict

import numpy as np
from torch import nn

from p2pfl.learning.datasets import breast_cancer

classes = ["malignant", "benign"]
learning_rate = 0.02


def measured(x, y):
    instrument = np.random.default_rng(int(os.environ.get("HOSPITAL", "1")))
    return x * instrument.lognormal(0, 0.5, 30) + instrument.normal(0, 2, 30), y


def train_data():
    return measured(*breast_cancer().train)


def test_data():
    return measured(*breast_cancer().test)


def model():
    body = nn.Sequential(nn.Linear(30, 16), nn.ReLU(), nn.Linear(16, 2))
    return nn.Sequential(OrderedDict(instrument=nn.BatchNorm1d(30), body=body))


def shared(name):
    return not name.startswith("instrument.")
