"""Keeps the gradients of a model with frozen BatchNorm near the size that they had before.

Normalising by the batch is what lets a network bear a high learning rate. With frozen statistics
its gradients can grow a hundredfold within a few steps, and the model then collapses.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from p2pfl.learning.pytorch.optimizer import parameters_of

_TIMES_USUAL = 2


class GradientLimit:
    """Follows one optimizer. All figures stay on its device, so that no step waits for that."""

    def __init__(self) -> None:
        self._sum_and_count: Tensor | None = None

    @torch.no_grad()
    def before_step(self, optimizer: Any, *, clips: bool) -> None:
        """Add the gradient's norm to the mean so far, or clip it to a multiple of that mean."""
        found = (one.grad for one in parameters_of(optimizer))
        if not (gradients := [one for one in found if one is not None and not one.is_sparse]):
            return
        norm = torch.stack([one.float().norm().to(gradients[0].device) for one in gradients]).norm()
        # a `GradScaler` leaves the unscaling to a fused optimizer
        if (scale := getattr(optimizer, "grad_scale", None)) is not None:
            norm = norm / scale.to(norm.device).reshape(())
        known = norm.new_zeros(2) if self._sum_and_count is None else self._sum_and_count.to(norm)
        counts = norm.isfinite() & (norm > 0)
        if clips:
            counts &= known[1] == 0  # a new optimizer goes by its first gradient
            factor = (_TIMES_USUAL * known[0] / known[1] / norm).nan_to_num(1.0).clamp(max=1)
            for one in gradients:
                one.mul_(factor.to(one.device))
        self._sum_and_count = known + torch.stack([norm.nan_to_num() * counts, counts.float()])
