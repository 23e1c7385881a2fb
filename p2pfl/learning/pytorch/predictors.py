"""Makes copies of a module that an application can predict with, while the original trains.

A module cannot be copied during a step, and calling `model()` again would disturb the training's
random numbers. So its structure is copied once, before any training, without copying a tensor.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.errors import TaskError
from p2pfl.learning.data.loader import as_tensor, map_tensors
from p2pfl.learning.pytorch.arrays import as_array, converted, is_dense
from p2pfl.learning.pytorch.device import Device
from p2pfl.learning.pytorch.inputs import call_on
from p2pfl.learning.pytorch.local import with_new_rows
from p2pfl.learning.pytorch.tensors import NamedTensors
from p2pfl.learning.user_code import user_errors
from p2pfl.ports import Predictor, State


class Predictors:
    """Makes the `Predictor`s of a module. They run on the CPU, and share its frozen values."""

    def __init__(self, module: nn.Module, device: Device) -> None:
        while isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
            module = module.module
        self._device = device
        self._fault = ""
        try:
            with user_errors("copying the model"):
                self._structure = device.run(_copy, module, Tensor.detach)
                _check_independent(module, self._structure)
        except TaskError as error:  # it still trains, and the program may never ask for a copy
            self._fault = f"{error}; load node.weights() into a model of your own instead"

    @cached_property
    def _on_cpu(self) -> nn.Module:
        return self._device.run(_copy, self._structure, Tensor.cpu)

    def make(self, arrays: State) -> Predictor:
        """Return a module in eval mode with these shared and local values.

        Raises:
            TaskError: the module cannot be copied.
        """
        if self._fault:
            raise TaskError(self._fault)
        module = _copy(self._on_cpu, Tensor.detach)
        module.eval()
        tensors = NamedTensors(module)
        for name, array in arrays.items():
            value = with_new_rows(tensors, name, as_tensor(array))
            if tensors.has(name) and is_dense(tensors[name]):
                tensors[name].data = converted(value, tensors[name])
            else:
                tensors.assign(name, value)
        half = (p.dtype for p in module.parameters() if p.dtype in (torch.bfloat16, torch.float16))
        return Predictor(module, partial(_predict, module, next(half, None)))


def _copy(module: nn.Module, values: Callable[[Tensor], Tensor]) -> nn.Module:
    """Copy a module with new tensor objects, which need no gradients and have these values."""
    copies: dict[int, Any] = {
        id(one): nn.Parameter(values(one), requires_grad=False) for one in module.parameters()
    }
    attributes = (one for layer in module.modules() for one in vars(layer).values())
    for one in (*module.buffers(), *attributes):
        if isinstance(one, Tensor):
            copies.setdefault(id(one), values(one))
    return deepcopy(module, copies)


def _check_independent(module: nn.Module, copy: nn.Module) -> None:
    """A function is not copied, so one that replaces `forward` may call the layers that train."""
    for layer, copied in zip(module.modules(), copy.modules(), strict=True):
        forward = vars(layer).get("forward")
        if getattr(forward, "__closure__", None) and vars(copied).get("forward") is forward:
            raise TaskError(f"{type(layer).__name__} has a patched forward, which cannot be copied")


def _predict(module: nn.Module, half: torch.dtype | None, /, *inputs: Any, **named: Any) -> Any:
    with torch.no_grad(), torch.autocast("cpu", half, enabled=half is not None):
        outputs = call_on(module, inputs, named)
    return map_tensors(as_array, getattr(outputs, "logits", outputs))
