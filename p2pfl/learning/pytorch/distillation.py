"""Keeps absent members' classes in a torch classifier, as `ports.Teacher` says."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain

import torch
from torch import Tensor, nn

from p2pfl.learning.pytorch.loss import Result
from p2pfl.ports import Teacher


class Distillation:
    """Copies the values of a module that holds the teacher's weights; frozen ones are not copied.

    Attributes:
        teacher: may be replaced by one with the same weights.
    """

    def __init__(self, module: nn.Module, teacher: Teacher) -> None:
        self.teacher, self._module = teacher, module
        self._names = {name for name, one in module.named_parameters() if one.requires_grad}
        self._names |= {name for name, _ in module.named_buffers()}
        self._values = {name: one.detach().clone() for name, one in self._tensors()}

    def odds(self, forward: Callable[[], Result]) -> Tensor:
        """Return the teacher's (n, classes) probabilities, with 0 for classes that are not kept."""
        with torch.no_grad(), self._as_teacher():
            result = forward()
        odds: Tensor = result.outputs.float().softmax(1)
        is_unknown = _of_labels(odds, result) < Teacher.UNKNOWN_BELOW
        classes = torch.from_numpy(self.teacher.classes).to(odds.device)
        return torch.where(is_unknown, odds / 2, odds) * classes

    @contextmanager
    def _as_teacher(self) -> Iterator[None]:
        own = [(name, one, one.data) for name, one in self._tensors()]
        training = [layer for layer in self._module.modules() if layer.training]
        try:
            for name, tensor, _ in own:
                tensor.data = self._values[name]
            for layer in training:
                layer.training = False
            yield
        finally:
            for _, tensor, data in own:
                tensor.data = data
            for layer in training:
                layer.training = True

    def _tensors(self) -> list[tuple[str, Tensor]]:
        named = chain(self._module.named_parameters(), self._module.named_buffers())
        return [(name, one) for name, one in named if name in self._names]


def _of_labels(values: Tensor, result: Result) -> Tensor:
    return values.gather(1, result.targets.long().clamp(min=0)[:, None])


def with_odds(result: Result, odds: Tensor) -> Result:
    """Give a cross entropy the gradient of the teacher's targets; it keeps its value."""
    outputs, has_label = result.outputs.float(), result.targets >= 0
    gaps = (_of_labels(outputs, result) - outputs).nan_to_num(0, 0, 0)  # a masked class has -inf
    more = ((odds * gaps).sum(1) * has_label).sum() / has_label.sum()
    return result._replace(loss=result.loss + (more - more.detach()))
