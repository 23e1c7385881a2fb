"""Examines a loss that a model computes in its own `forward`, for `loss_probe.py`.

Most such losses are the usual one of the model's logits, which shows in their value. Any other
cannot be called by itself. So the model runs again, and made-up outputs take the place of the
logits at the moment when it has computed them.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from functools import cached_property
from itertools import count
from typing import TYPE_CHECKING, Any

import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from p2pfl.learning.data.loader import map_tensors
from p2pfl.learning.pytorch.arrays import as_array
from p2pfl.learning.pytorch.device import Device
from p2pfl.learning.pytorch.loss import Forward, Result
from p2pfl.learning.pytorch.probing import probing

if TYPE_CHECKING:
    from p2pfl.learning.task_type import Task

SOURCE = "the model's own loss"


def is_unusual(result: Result, ignored: int) -> bool:
    """Whether outputs fit the targets, but the loss is no mean cross entropy or squared error."""
    outputs, targets, loss = result.outputs, result.targets, result.loss.item()
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor) and math.isfinite(loss)):
        return False
    if outputs.numel() == targets.numel():
        usual = nn.functional.mse_loss(outputs.float().flatten(), targets.float().flatten())
    elif outputs.ndim > 1 and not targets.is_floating_point():
        scores, labels = outputs.movedim(result.class_axis, -1), targets.long()
        if scores.shape[:-1] != labels.shape:
            return False
        is_label = (labels >= 0) & (labels < scores.shape[-1]) & (labels != ignored)
        labels = labels.masked_fill(~is_label, -1).flatten()
        usual = nn.functional.cross_entropy(scores.flatten(0, -2).float(), labels, ignore_index=-1)
    else:
        return False
    rounding = 1e-4 if result.loss.element_size() > 2 else 2e-2
    return abs(loss - usual.item()) > rounding * abs(loss) + 1e-7  # False for NaN: it has no label


class InnerGradient:
    """The `loss_probe.Gradient` of a batch; each call costs a forward pass, and the first two."""

    def __init__(
        self, task: Task, module: nn.Module, device: Device, forward: Forward, batch: Any
    ) -> None:
        self._task, self._module, self._device = task, module, device
        self._forward, self._batch = forward, batch

    def __call__(self, at: NDArray[Any]) -> NDArray[Any]:
        """The gradient of the loss by the outputs, if the model had computed those of `at`.

        Raises:
            TaskError: the model raised, or its loss is not computed from the returned logits.
        """
        origin, outputs = self._origin
        leaf = torch.from_numpy(at).to(outputs.dtype).to(outputs.device).requires_grad_()

        def substitute(number: int, tensor: Tensor) -> Tensor:
            if number != origin:
                return tensor
            torch.set_grad_enabled(True)  # only now, so that no activation is kept
            other, offset = tensor.clone(), outputs.storage_offset() - tensor.storage_offset()
            view = other.as_strided(outputs.shape, outputs.stride(), offset)
            view.copy_(leaf.reshape(outputs.shape))
            return other

        with probing(SOURCE, self._task, self._device):
            loss = self._run(substitute).loss
            if loss.requires_grad:
                (gradient,) = torch.autograd.grad(loss, leaf, allow_unused=True)
                if gradient is not None:
                    return as_array(gradient)
            raise ValueError("it is not computed from the logits that the model returns")

    @cached_property
    def _origin(self) -> tuple[int, Tensor]:
        """The number of the first tensor in the memory of the outputs, and the outputs."""
        seen: list[weakref.ref[torch.UntypedStorage] | None] = []

        def note(_: int, tensor: Tensor) -> Tensor:
            is_strided = tensor.layout is torch.strided
            seen.append(weakref.ref(tensor.untyped_storage()) if is_strided else None)
            return tensor

        with probing(SOURCE, self._task, self._device):
            if not hasattr(self._module, "_orig_mod"):  # it would be compiled once more
                outputs = self._run(note).outputs
                for number, storage in enumerate(seen):
                    if storage is not None and storage() is outputs.untyped_storage():
                        return number, outputs
            raise ValueError("the logits come from compiled code")

    def _run(self, on_tensor: Callable[[int, Tensor], Tensor]) -> Result:
        batch = map_tensors(torch.clone, self._batch)
        with torch.no_grad(), _EachTensor(on_tensor):
            return self._forward(batch, "test_data()")


class _EachTensor(TorchFunctionMode):
    """Passes each tensor that torch returns in the block through a function, with its number."""

    def __init__(self, on_tensor: Callable[[int, Tensor], Tensor]) -> None:
        super().__init__()
        self._on_tensor = on_tensor
        self._numbers = count()

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        found = function(*args, **(kwargs or {}))
        if type(found) is not Tensor:
            return found
        return self._on_tensor(next(self._numbers), found)
