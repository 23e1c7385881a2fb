"""Clips and sums the gradients of single records where they are, so that only the sum is copied.

Rounding must not let one record move the sum by more than the clipping norm. On the CPU, float64
sees to that. An accelerator may lack that type, so it rounds each clipped gradient towards zero, to
fixed point, and adds these integers exactly.
"""

from __future__ import annotations

import torch
from torch import Tensor

from p2pfl.learning.private.private import Sum, sum_clipped

_UNITS = 2.0**32
"""Of the fixed point in one clipping norm; int64 then has room for 2^31 records."""
_LEAST_PEAK = 2.0**-100


class ClippedTotal:
    """The sum of gradients of `size` values on a device, each clipped to the norm `clip`."""

    def __init__(self, size: int, device: torch.device, clip: float) -> None:
        dtype = torch.float64 if device.type == "cpu" else torch.int64
        self._total = torch.zeros(size, dtype=dtype, device=device)
        self._clip = clip

    def add(self, gradients: Tensor) -> None:
        """Add (n, d) gradients, without those that are not finite; an error adds none."""
        if self._total.is_cpu:
            self._total += torch.from_numpy(sum_clipped(gradients.numpy(), self._clip))
        else:
            self._total += _fixed_point(gradients.float(), self._clip).sum(0)

    def read(self) -> Sum:
        """Return the sum, (d,) float64."""
        total = self._total.cpu().numpy()
        return total if self._total.is_cpu else total * (self._clip / _UNITS)


def _fixed_point(gradients: Tensor, clip: float) -> Tensor:
    """Clip (n, d) gradients, and give them as int64 in `_UNITS`."""
    rows = gradients.masked_fill(~gradients.isfinite().all(1, keepdim=True), 0)
    peaks = rows.abs().amax(1, keepdim=True).clamp_(min=_LEAST_PEAK)
    rows /= peaks  # so that the squares neither overflow nor vanish
    factors = torch.minimum(peaks / clip, rows.square().sum(1, keepdim=True).rsqrt())
    return rows.mul_(factors * _UNITS).long()
