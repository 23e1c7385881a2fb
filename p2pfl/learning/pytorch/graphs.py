"""Tells whether a script is recording a CUDA graph, whose replays run none of its Python code."""

from __future__ import annotations

from typing import Any

import torch


def is_capturing() -> bool:
    """Whether this thread's kernels are being recorded; reading a result is then an error."""
    device = torch.accelerator.current_accelerator()
    backend: Any = device and getattr(torch, device.type, None)
    if not hasattr(backend, "is_current_stream_capturing"):
        return False
    return bool(backend.is_initialized() and backend.is_current_stream_capturing())
