"""Banks find fraud, a rare class, in a pandas table; precision and recall say how well.

    p2pfl node examples/fraud_table.py --swarm fraud --shard 1/3

The payments are made up; put `pd.read_csv(...)` in their place.
"""

import numpy as np
import pandas as pd
import torch
from sklearn.metrics import precision_recall_fscore_support
from torch import nn

classes = ["honest", "fraud"]
preprocessing = "log10(amount) - 2"
batch_size = 128
loss = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 4.0]))  # a missed fraud costs more


def payments(count, seed):
    rng = np.random.default_rng(seed)
    fraud = rng.random(count) < 0.02
    table = pd.DataFrame({"verdict": np.where(fraud, "fraud", "honest")})
    table["amount"] = rng.lognormal(3.5 + 2 * fraud)
    for sign in ("abroad", "at_night", "new_device"):
        table[sign] = rng.random(count) < np.where(fraud, 0.7, 0.07)
    return table


def split(table):
    return table.assign(amount=np.log10(table.amount) - 2).drop(columns="verdict"), table.verdict


def train_data():
    return split(payments(20_000, seed=1))


def test_data():
    return split(payments(5_000, seed=2))


def model():
    return nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 2))


def metrics(outputs, targets):
    precision, recall, *_ = precision_recall_fscore_support(
        targets, outputs.argmax(1), average="binary", zero_division=0
    )
    return {"precision": precision, "recall": recall}
