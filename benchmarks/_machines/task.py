"""The work of a machine of two_machines.py as a task file."""

from __future__ import annotations

import copy
from collections.abc import Iterable

import torch
from _machines.work import DATA, Machine
from torch import Tensor, nn

_machine = Machine.current
batch_size = _machine.batch_size


def model() -> nn.Module:
    return copy.deepcopy(_machine.model)


def optimizer(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    return _machine.new_optimizer(parameters)


def train_data() -> tuple[Tensor, ...]:
    return tuple(part[_machine.rows] for part in DATA["train"])


def test_data() -> tuple[Tensor, ...]:
    """A single batch, since no other runner spends time on scoring."""
    return tuple(part[-batch_size:] for part in DATA["t10k"])


def step(network: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    x, y = batch
    if network.training and torch.is_grad_enabled():
        _machine.begin_step(x, y)
    return nn.functional.cross_entropy(network(x), y)
