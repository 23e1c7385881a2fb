"""Runs a task's own loss on made-up outputs, for `loss_probe.py`, and reads its `ignore_index`.

The model does not run again, and buffers, gradients and the batch stay as they are.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from p2pfl.learning.data.loader import map_tensors
from p2pfl.learning.pytorch.arrays import as_array, is_dense
from p2pfl.learning.pytorch.device import Device
from p2pfl.learning.pytorch.loss import Result, field_of, scores_of
from p2pfl.learning.seeding import Generators
from p2pfl.learning.user_code import user_errors

if TYPE_CHECKING:
    from p2pfl.learning.task_type import Task

_GENERATORS = Generators(0)
"""What a probe draws must not change the loss of the batches after it."""


@contextmanager
def probing(source: str, task: Task, device: Device) -> Iterator[None]:
    """A block that runs the task's code for a probe; an error in it is a `TaskError`."""
    where = f"{source} on made-up outputs"
    with user_errors(where, task.path), copy.copy(_GENERATORS).in_use(), device.autocast():
        yield


def loss_gradient(
    task: Task, module: nn.Module, device: Device, batch: Any, result: Result, at: NDArray[Any]
) -> NDArray[Any]:
    """The gradient of a batch's loss by the outputs, if the model had given those of `at`.

    Raises:
        TaskError: the task's code raised.
    """
    with probing("step()" if task.step else "loss()", task, device), torch.enable_grad():
        leaf = torch.from_numpy(at).to(result.outputs.dtype).to(result.outputs.device)
        outputs = leaf.requires_grad_().reshape(result.outputs.shape).clone()
        if task.step:
            with _returning(module, _with_scores(result.given, outputs)):
                loss = task.step(module, map_tensors(torch.clone, batch))
        else:
            assert task.loss is not None
            loss = task.loss(outputs, result.targets.clone())
        if loss.requires_grad:
            (gradient,) = torch.autograd.grad(loss, leaf, allow_unused=True)
            if gradient is not None:
                return as_array(gradient)
        if task.step and not isinstance(result.given, Tensor):
            raise ValueError("it uses another part of what the model returns")
    return np.zeros_like(at)


def _with_scores(given: Any, outputs: Tensor) -> Any:
    """What a model has returned, with other scores."""
    if isinstance(given, Tensor):
        return outputs
    if (scores := scores_of(given)).shape != outputs.shape:  # the last token has no label
        outputs = torch.cat([outputs, scores[:, -1:]], 1)
    name = "logits" if field_of(given, "logits") is not None else "out"
    if hasattr(given, "_replace"):
        return given._replace(**{name: outputs})
    other = copy.copy(given)
    if isinstance(other, MutableMapping):
        other[name] = outputs
    else:
        object.__setattr__(other, name, outputs)  # also of a frozen dataclass
    return other


@contextmanager
def _returning(module: nn.Module, given: Any) -> Iterator[None]:
    """Make a module return this without computing."""
    own = vars(module).get("forward")
    vars(module)["forward"] = lambda *_, **__: given
    try:
        yield
    finally:
        del vars(module)["forward"]
        if own is not None:
            vars(module)["forward"] = own


@contextmanager
def keeping_buffers(*owners: object) -> Iterator[None]:
    """Undo what the block does to the buffers of those owners that are modules."""
    layers = [layer for one in owners if isinstance(one, nn.Module) for layer in one.modules()]
    saved = [
        (layer, name, buffer, buffer.detach().clone())
        for layer in layers
        for name, buffer in layer.named_buffers(recurse=False)
    ]
    try:
        yield
    finally:
        for layer, name, buffer, values in saved:
            # one that was resized is a cache, whose length the layer has noted
            now = getattr(layer, name, None)
            if now is not None and now.shape == values.shape:
                setattr(layer, name, buffer)
                if is_dense(buffer) and not torch.equal(buffer, values):
                    buffer.detach().copy_(values)


class IgnoredLabel(TorchFunctionMode):
    """Notes the `ignore_index` with which the block hands these targets to a loss of torch."""

    def __init__(self, targets: Tensor) -> None:
        super().__init__()
        self.found: int | None = None
        self._targets = targets.flatten().cpu()

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        has_index = bool(kwargs) and "ignore_index" in kwargs and len(args) > 1
        if has_index and torch.equal(args[1].flatten().cpu(), self._targets):
            self.found = kwargs["ignore_index"]
        return function(*args, **(kwargs or {}))
