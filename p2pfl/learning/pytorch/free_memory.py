"""Tells whether an accelerator has room for the node's arrays beside the training."""

from __future__ import annotations

import math
from typing import Any

import torch

from p2pfl.support.text import one_line
from p2pfl.support.units import size_text


def lack_of_room(device: torch.device, needed_bytes: float, *, is_taken: bool = False) -> str:
    """Return why this device may lack so much memory, as a clause; empty if it has that.

    Torch keeps the memory of a step's activations in a cache, and needs it again at the next step.
    Before the node takes memory, none of that cache counts as free: a script may have reset the
    peak that tells how much of it was in use.

    Args:
        is_taken: the node has its memory there already, and gives it back if less than half as
            much is left. That goes by the peak, since batches of many shapes fill any cache.
    """
    try:
        free = _free_bytes(device, trusts_peak=is_taken)
    except RuntimeError as error:  # as on many integrated GPUs
        return f"{device} cannot tell its free memory ({one_line(str(error))})"
    if is_taken:
        return f"{device} is nearly full" if free < needed_bytes / 2 else ""
    return f"{device} lacks {size_text(round(needed_bytes - free))}" if free < needed_bytes else ""


def _free_bytes(device: torch.device, *, trusts_peak: bool) -> float:
    if device.type == "mps":
        return torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
    backend: Any = getattr(torch, device.type, None)
    if not hasattr(backend, "mem_get_info"):
        return math.inf
    (free, total), reserved = backend.mem_get_info(device), backend.memory_reserved(device)
    share = getattr(backend, "get_per_process_memory_fraction", lambda _: 1.0)(device)
    used = min(backend.max_memory_allocated(device), reserved) if trusts_peak else reserved
    return float(min(free + reserved, share * total) - used)
