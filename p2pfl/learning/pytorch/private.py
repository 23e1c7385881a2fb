"""Per-record gradients of a torch module, for `private.py`.

The model sees every record as a batch of its own, so no layer, loss or collation can mix records.
`torch.func.vmap` does many at once; a model that it cannot trace, and a `Dataset`, take them one by
one. Which way a record takes never depends on the others, since hostile weights could amplify the
difference in rounding.
"""

from __future__ import annotations

import logging
import warnings
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn.modules.batchnorm import _BatchNorm

from p2pfl.errors import TaskError, is_out_of_memory
from p2pfl.learning.data.loader import Loader
from p2pfl.learning.private.private import Mechanism, Sum
from p2pfl.learning.pytorch.clipping import ClippedTotal
from p2pfl.learning.pytorch.device import Device, seeded
from p2pfl.learning.pytorch.loss import Forward
from p2pfl.learning.pytorch.swapping import swapped
from p2pfl.learning.seeding import changing_states
from p2pfl.learning.task_type import Task
from p2pfl.learning.user_code import user_errors

log = logging.getLogger(__name__)

_RECORDS_AT_ONCE, _VALUES_AT_ONCE = 32, 1 << 23


def check_layers(module: nn.Module) -> None:
    """Refuse layers through which records change the model without noise.

    Raises:
        TaskError: it has one.
    """
    for name, layer in module.named_modules():
        is_measuring = isinstance(layer, _BatchNorm) or getattr(layer, "track_running_stats", False)
        if is_measuring and layer.training:
            raise TaskError(
                f"layer '{name}' is {type(layer).__name__}, whose statistics no noise covers; with "
                "privacy use GroupNorm or LayerNorm, or keep a pretrained one in eval()"
            )
        if getattr(layer, "max_norm", None) is not None:
            raise TaskError(f"layer '{name}' has max_norm, which reveals the rows that records use")


def _differentiable_rnns(module: nn.Module) -> AbstractContextManager[None]:
    """Run recurrent layers that are in eval mode as in training, without their dropout.

    That computes the same. But cuDNN has no backward pass in eval mode, so every record would fail
    and count as zero, and the budget would be spent on noise alone.
    """
    layers = [one for one in module.modules() if isinstance(one, nn.RNNBase) and not one.training]
    changes = {"training": True, "dropout": 0.0}
    return swapped((layer, name, value) for layer in layers for name, value in changes.items())


class _Loss(nn.Module):
    """A task's loss as a module, in which `functional_call` can replace tensors."""

    def __init__(self, task: Task, module: nn.Module, device: Device) -> None:
        super().__init__()
        self.module, self._forward, self._device = module, Forward(task, module), device

    def forward(self, batch: Any) -> Tensor:
        with self._device.autocast():
            return self._forward(batch, "train_data()").loss.float().reshape(())


class PrivateBackward:
    """Sets the `grad` of all trained parameters to a private gradient.

    Args:
        task, module, device: the loss, the model and where it runs.
        mechanism: adds the noise.
        loader: has a record on which all of it is tried.

    Raises:
        TaskError: the model does not work on a single record, or changes by seeing one.
    """

    def __init__(
        self, task: Task, module: nn.Module, device: Device, mechanism: Mechanism, loader: Loader
    ) -> None:
        check_layers(module)
        if not loader.samples:
            raise TaskError(
                f"{loader.where} gives {loader.kind}, whose batches are no Poisson samples; with "
                "privacy give arrays or a Dataset"
            )
        if loader.has_sampler:
            raise TaskError(
                f"{loader.where} has a sampler, but privacy draws the records itself; give a "
                "Dataset that has each of them once"
            )
        if loader.makes_batches:
            log.warning(
                "privacy draws the records itself: the DataLoader's order and size are unused"
            )
        self._loss, self._device, self._mechanism = _Loss(task, module, device), device, mechanism
        self._trained = {n: p for n, p in self._loss.named_parameters() if p.requires_grad}
        self._sizes = [parameter.numel() for parameter in self._trained.values()]
        self._at_once = min(_RECORDS_AT_ONCE, _VALUES_AT_ONCE // sum(self._sizes))
        self._single = mechanism.single_records
        if not loader.is_arrays:
            self._at_once = 1
        state = dict(module.named_buffers()) | self._trained
        before = {name: tensor.detach().clone() for name, tensor in state.items()}
        with (
            user_errors("the gradient of a single record", task.path),
            _differentiable_rnns(module),
        ):
            self._new_total(1.0).add(self._one(loader, 0))
        for name, tensor in (dict(module.named_buffers()) | self._trained).items():
            if name in before and not torch.equal(tensor, before[name]):
                raise TaskError(f"'{name}' changes in the forward pass, which no noise covers")
        try:
            with _differentiable_rnns(module):
                self._gradients(loader, np.zeros(1, np.intp))
        except Exception:  # any operation of any library may lack a rule for vmap
            self._at_once = 1

    def __call__(self, loader: Loader) -> float:
        """Charge one step and set the gradients; return 0, since the loss is not private."""
        check_layers(self._loss.module)
        with (
            changing_states,  # or a thread that reloads data could replace the device's secret seed
            seeded(self._mechanism.seed(), self._device.device),
            self._mechanism.secret_draws(),
            torch.enable_grad(),
            _differentiable_rnns(self._loss),
        ):
            gradient = self._mechanism.gradient(partial(self.clipped_sum, loader))
        parts = torch.from_numpy(gradient).split_with_sizes(self._sizes)
        for parameter, part in zip(self._trained.values(), parts, strict=True):
            parameter.grad = part.view_as(parameter).to(parameter)
        return 0.0

    def zero_gradients(self) -> float:
        """As a call, but the gradients are 0: an optimizer can be tried without any record."""
        for parameter in self._trained.values():
            parameter.grad = torch.zeros_like(parameter)
        return 0.0

    def clipped_sum(self, loader: Loader, rows: NDArray[np.intp], clip: float) -> Sum:
        """A `private.ClippedSum`; a record on which the user's code raises counts as zero.

        Raises:
            TaskError: the device has too little memory for a single record.
        """
        total = self._new_total(clip)

        def add_alone(row: int) -> None:
            total.add(self._gradients(loader, np.array([row])))  # rounded as among others

        done = 0
        while done < len(rows):
            some = rows[done : done + max(self._at_once, 1)]
            if self._at_once <= 1:
                self._single.each(some, add_alone)
            else:
                try:
                    total.add(self._gradients(loader, some))
                except Exception as error:
                    if is_out_of_memory(error):
                        self._at_once //= 2
                        continue
                    self._single.each(some, add_alone)
            done += len(some)
        return total.read()

    def _new_total(self, clip: float) -> ClippedTotal:
        return ClippedTotal(sum(self._sizes), self._device.device, clip)

    def _gradients(self, loader: Loader, rows: NDArray[np.intp]) -> Tensor:
        if self._at_once <= 1:
            return self._one(loader, rows[0])
        return self._many(loader, np.resize(rows, self._at_once))[: len(rows)]

    def _one(self, loader: Loader, row: int) -> Tensor:
        """The (1, d) gradient of one record."""
        loss, trained = self._loss(self._device.put(loader.record(row))), [*self._trained.values()]
        parts = torch.autograd.grad(loss, trained, materialize_grads=True)
        return torch.cat([part.to_dense().reshape(1, -1) for part in parts], 1)

    def _many(self, loader: Loader, rows: NDArray[np.intp]) -> Tensor:
        """The (n, d) gradients of n records."""
        each = grad(lambda weights, record: functional_call(self._loss, weights, (record,)))
        weights = {name: parameter.detach() for name, parameter in self._trained.items()}
        records = self._device.put(loader.records(rows))
        with warnings.catch_warnings(action="ignore"):  # of operations that vmap loops over
            parts = vmap(each, (None, 0), randomness="different")(weights, records)
        return torch.cat([part.reshape(len(rows), -1) for part in parts.values()], 1)
