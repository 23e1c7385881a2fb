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
    """Return copies of tensors, in one transfer for each device."""
    found = {}
    for device in {one.device for one in tensors}:
        group = {at: one for at, one in enumerate(tensors) if one.device == device}
        # the widest types come first, so that all are aligned
        group = dict(sorted(group.items(), key=lambda item: -item[1].element_size()))
        parts = [one.contiguous().view(-1) for one in group.values()]
        if len({one.dtype for one in parts}) > 1:
            parts = [one.view(torch.uint8) for one in parts]
        flat = torch.cat(parts).cpu().numpy().view(np.uint8)
        for at, one in group.items():
            dtype = str(one.dtype).removeprefix("torch.")
            found[at], flat = flat[: one.nbytes].view(dtype).reshape(one.shape), flat[one.nbytes :]
    return [found[at] for at in range(len(tensors))]
