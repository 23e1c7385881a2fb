"""Moves many small arrays to or from a device at once, since each transfer makes the host wait."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

_ALIGNMENT = 8


def upload(arrays: Sequence[NDArray[Any]], device: torch.device) -> list[Tensor]:
    """Return them as tensors on a device, which must not be written to."""
    if not arrays:
        return []
    starts = [0, *accumulate(one.nbytes + -one.nbytes % _ALIGNMENT for one in arrays)]
    packed = np.empty(starts.pop(), np.uint8)
    for one, start in zip(arrays, starts, strict=True):
        packed[start : start + one.nbytes].view(one.dtype)[:] = one.reshape(-1)
    there = torch.from_numpy(packed).to(device)
    return [
        there[start : start + one.nbytes].view(getattr(torch, one.dtype.name)).view(one.shape)
        for one, start in zip(arrays, starts, strict=True)
    ]


def download(tensors: Sequence[Tensor]) -> list[NDArray[Any]]:
    """Return copies of tensors of one type, in one transfer for each device."""
    found = {}
    for device in {one.device for one in tensors}:
        group = {at: one for at, one in enumerate(tensors) if one.device == device}
        flat = torch.cat([one.reshape(-1) for one in group.values()]).cpu().numpy()
        for at, one in group.items():
            found[at], flat = flat[: one.numel()].reshape(one.shape), flat[one.numel() :]
    return [found[at] for at in range(len(tensors))]


def free_bytes(device: torch.device) -> float:
    """Return the memory that neither this process nor another has taken; infinite if unknown."""
    if device.type == "mps":
        return torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
    ask = getattr(getattr(torch, device.type, None), "mem_get_info", None)
    return float(ask(device)[0] if ask else "inf")
