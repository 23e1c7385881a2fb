import numpy as np
import torch
from torch import nn


def model():
    return nn.Sequential(nn.Linear(4, 5), nn.ReLU(), nn.Linear(5, 2))


def optimizer(parameters):
    return torch.optim.Adam(parameters, lr=0.01)


def scheduler(optimizer):
    return torch.optim.lr_scheduler.MultiStepLR(optimizer, [20], gamma=0.5)


def train_data():
    x = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(np.int64)


test_data = train_data
