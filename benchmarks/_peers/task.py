"""The work of a device of peers.py as a task file."""

from __future__ import annotations

from _peers.work import Device, Rows
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import TensorDataset

_device = Device.current
batch_size = _device.work.batch_size


def model() -> nn.Module:
    return _device.new_model()


def optimizer(model: nn.Module) -> Optimizer:
    return _device.new_optimizer(model)


def train_data() -> TensorDataset:
    return TensorDataset(*_device.train_rows)


def test_data() -> TensorDataset:
    return TensorDataset(*_device.held_out)


def step(model: nn.Module, batch: Rows) -> Tensor:
    return _device.loss(model, *batch)
