import numpy as np
import torch
from torch import nn

epochs = 8
batch_size = 4


def model():
    return nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 2))


def optimizer(parameters):
    return torch.optim.Adam(parameters, lr=0.01)


def scheduler(optimizer, steps):
    return torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)


def train_data():
    x = np.random.default_rng(0).normal(size=(160, 4)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(np.int64)


test_data = train_data
