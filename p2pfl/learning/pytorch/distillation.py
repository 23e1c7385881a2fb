"""Keeps absent members' classes in a torch classifier, as `ports.Teacher` says."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager

import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

from p2pfl.learning.pytorch.loss import Result
from p2pfl.learning.pytorch.swapping import swapped
from p2pfl.ports import Teacher


class Distillation:
    """Copies the values of a module that holds the teacher's weights; frozen ones are not copied.

    Attributes:
        teacher: may be replaced by one with the same weights.
    """

    def __init__(self, module: nn.Module, teacher: Teacher) -> None:
        self.teacher = teacher
        trained = (one for one in module.parameters() if one.requires_grad)
        self._parameters = [(one, one.detach().clone()) for one in trained]
        self._buffers = [
            (layer, name, one.detach().clone())
            for layer in module.modules()
            for name, one in layer.named_buffers(recurse=False)
        ]
        self._dropouts = [one for one in module.modules() if isinstance(one, _DropoutNd)]

    def odds(self, forward: Callable[[], Result]) -> Tensor:
        """Return the teacher's (n, classes) share of the targets.

        The module stays in the student's mode. Seed both passes alike, so that they have the same
        dropout: a student that sees more noise than its teacher unlearns the kept classes. So
        does one whose teacher is scaled down for that noise, so a pass without it sets the scale.
        """
        with torch.no_grad(), self._as_teacher():
            result = forward()
            odds = calm_odds = self._odds_of(result)
            if dropouts := [one for one in self._dropouts if one.training and one.p]:
                with swapped((one, "training", False) for one in dropouts):
                    calm_odds = self._odds_of(forward())
        of_row = calm_odds.sum(1)
        has_label = result.targets[:, None] == torch.arange(odds.shape[1], device=odds.device)
        means = (has_label * of_row[:, None]).sum(0) / has_label.sum(0).clamp(min=1)
        of_label = (has_label * means).sum(1)
        excess = torch.maximum(of_row / Teacher.ROW_SHARE, of_label / Teacher.LABEL_SHARE)
        return torch.div(odds, excess.clamp(min=1)[:, None])

    def _odds_of(self, result: Result) -> Tensor:
        odds: Tensor = result.outputs.float().softmax(1)
        classes = torch.from_numpy(self.teacher.classes).to(odds.device)
        return (odds * classes).scatter(1, _labels(result), 0)

    def _as_teacher(self) -> AbstractContextManager[None]:
        parameters = [(one, "data", values) for one, values in self._parameters]
        buffers = [(layer, name, values.clone()) for layer, name, values in self._buffers]
        return swapped([*parameters, *buffers])


def _labels(result: Result) -> Tensor:
    labels: Tensor = result.targets.long().clamp(min=0)
    return labels[:, None]


def with_odds(result: Result, odds: Tensor) -> Result:
    """Give a cross entropy the gradient of the teacher's targets; it keeps its value."""
    outputs, has_label = result.outputs.float(), result.targets >= 0
    gaps = outputs.gather(1, _labels(result)) - outputs
    gaps = gaps.nan_to_num(0, 0, 0)  # a masked class has -inf
    more = ((odds * gaps).sum(1) * has_label).sum() / has_label.sum()
    return result._replace(loss=result.loss + (more - more.detach()))
