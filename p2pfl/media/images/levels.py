"""Maps grey values of any depth to 8 bits."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

_SAMPLED_SIDE = 512
"""Percentiles are taken from about so many rows and columns."""


def windowed(values: NDArray[Any], low: float, high: float) -> NDArray[np.uint8]:
    """Map `low` and less to black, and `high` and more to white."""
    shares = (np.nan_to_num(values, nan=low).clip(low, high) - low) / ((high - low) or 1)
    return np.asarray(shares * 255 + 0.5).astype(np.uint8)


def stretched(values: NDArray[Any]) -> NDArray[np.uint8]:
    """Map (height, width) values between their own percentiles 0.1 and 99.9."""
    values = np.asarray(values, np.float32)
    step = 1 + min(values.shape) // _SAMPLED_SIDE
    sample = values[::step, ::step]
    sample = sample[np.isfinite(sample)]
    if not sample.size:
        return np.zeros(values.shape, np.uint8)
    low, high = np.percentile(sample, (0.1, 99.9))
    if low == high:  # a few spots on an even ground
        low, high = sample.min(), sample.max()
    return windowed(values, float(low), float(high))
