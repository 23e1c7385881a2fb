"""Keeps training stable while BatchNorm is frozen, by centring and clipping the gradients.

Normalising by the batch is what lets a network bear a high learning rate: it undoes any step that
shifts or scales a whole channel. With frozen statistics such steps count, and the gradients grow
tenfold or more. Without the centring, a small convnet with Adam ended ten points lower. Without the
clipping, it diverged with SGD.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from p2pfl.learning.pytorch.optimizer import parameters_of

_TIMES_USUAL = 2
_VALUES_AT_ONCE = 1 << 22


class FrozenGradients:
    """Follows one optimizer. All figures stay on its device, so that no step waits for that."""

    def __init__(self) -> None:
        self._sum_and_count: Tensor | None = None

    @torch.no_grad()
    def before_step(self, optimizer: Any, *, clips: bool, first: int = 1) -> None:
        """Add the gradient's norm to the mean so far, or centre it and clip it by that mean.

        Args:
            first: the mean takes in at least so many gradients, even if they are clipped.
        """
        found = (one.grad for one in parameters_of(optimizer))
        if not (gradients := [one for one in found if one is not None and not one.is_sparse]):
            return
        matrices = [one for one in gradients if clips and one.dim() > 1 and len(one) > 1]
        # A network without convolutions gains little, and loses if its inputs differ in scale.
        if any(one.dim() > 2 for one in matrices):
            for one in matrices:
                for rows in one.chunk(1 + one.numel() // _VALUES_AT_ONCE):
                    _centre(rows)
        norm = torch.stack([one.float().norm().to(gradients[0].device) for one in gradients]).norm()
        # a `GradScaler` leaves the unscaling to a fused optimizer
        if (scale := getattr(optimizer, "grad_scale", None)) is not None:
            norm = norm / scale.to(norm.device).reshape(())
        known = norm.new_zeros(2) if self._sum_and_count is None else self._sum_and_count.to(norm)
        counts = norm.isfinite() & (norm > 0)
        if clips:
            counts &= known[1] < first
            factor = (_TIMES_USUAL * known[0] / known[1] / norm).nan_to_num(1.0).clamp(max=1)
            for one in gradients:
                one.mul_(factor.to(one.device))
        self._sum_and_count = known + torch.stack([norm.nan_to_num() * counts, counts.float()])


def _centre(gradient: Tensor) -> None:
    """Shrink the mean of each output channel's gradient, in place (see arXiv:2004.01461).

    After a ReLU all inputs are positive, so it is this mean that shifts the channel. Of the mean of
    n values, 1/n is kept, so that no direction is barred. Zeros stay, since a script may have
    masked them.
    """
    inputs, is_used = tuple(range(1, gradient.dim())), gradient != 0
    count = is_used.sum(inputs, keepdim=True, dtype=torch.float32).clamp(min=1)
    wide = torch.promote_types(gradient.dtype, torch.float32)
    mean = gradient.sum(inputs, keepdim=True, dtype=wide) / count
    gradient.addcmul_(is_used, mean * (1 - 1 / count), value=-1)
