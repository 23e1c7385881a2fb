"""A recommender for several shops: they share the items, and each keeps its users to itself.

    INTERACTIONS=anna.csv USERS=200 p2pfl node examples/recommender.py --swarm shops

The shop appends a line `user,item` to that file for each purchase, and the node reads it every ten
seconds. Users are numbered from 0 in each shop, and items alike in all. When users near USERS,
restart with a higher number. Without a file, made-up purchases stand in.
"""

import os
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

USERS = int(os.environ.get("USERS", "200"))
ITEMS, WIDTH, NEGATIVES = 1000, 16, 100

optimizer = "adamw"
learning_rate = 0.01
weight_decay = 0.3
batch_size = 256
reload_every_s = 10
monitor = "recall", "max"


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        # first, so that all shops draw the same items, however many users they have
        self.items = nn.Embedding.from_pretrained(0.1 * torch.randn(ITEMS, WIDTH), freeze=False)
        self.users = nn.Embedding.from_pretrained(torch.zeros(USERS, WIDTH), freeze=False)

    def forward(self, users):
        """Score all items for each of these users."""
        return self.users(users) @ self.items.weight.T


def model():
    return Recommender()


def shared(name):
    return name.startswith("items.")


def step(model, batch):
    """The bought item competes with a few random ones, and not with the whole catalogue."""
    users, items = batch
    tastes = model.users(users)
    bought = (tastes * model.items(items)).sum(1, keepdim=True)
    others = tastes @ model.items(torch.randint(ITEMS, (NEGATIVES,), device=items.device)).T
    return cross_entropy(torch.cat([bought, others], 1), torch.zeros_like(items))


def metrics(scores, items):
    """How often the bought item is among the best ten; a tie counts against it."""
    bought = np.take_along_axis(scores, items[:, None], 1)
    return {"recall": np.mean((scores >= bought).sum(1) <= 10)}


def made_up(count, users, seed=0):
    """Return purchases of users who each like one of 50 kinds of items, and buy little else."""
    rng = np.random.default_rng(seed)
    buyers, items = rng.integers(users, size=count), rng.integers(ITEMS, size=count)
    liked = items - items % 50 + buyers % 50
    return np.column_stack([buyers, np.where(rng.random(count) < 0.9, liked, items)])


def interactions():
    if "INTERACTIONS" not in os.environ:
        return made_up(6000, USERS)
    lines = Path(os.environ["INTERACTIONS"]).read_text().split("\n")[:-1]  # only whole lines
    return np.array([line.split(",") for line in lines], np.int64).reshape(-1, 2)


def train_data():
    return tuple(np.delete(interactions(), np.s_[::10], axis=0).T)


def test_data():
    return tuple(interactions()[::10].T)  # each line stays on its side as the file grows
