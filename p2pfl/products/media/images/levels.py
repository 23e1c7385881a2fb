"""Maps grey values of any depth to 8 bits."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

_SAMPLED_SIDE = 512
"""Percentiles are taken from about so many rows and columns."""
_BLOCK_ROWS = 256


def windowed(values: NDArray[Any], low: float, high: float) -> NDArray[np.uint8]:
    """Map `low` and less to black, and `high` and more to white."""
    grey = np.empty(values.shape, np.uint8)
    for at in range(0, len(values), _BLOCK_ROWS):  # floats of a whole large image take gigabytes
        block = np.nan_to_num(values[at : at + _BLOCK_ROWS], nan=low)
        shares = (block.clip(low, high) - low) / ((high - low) or 1)
        grey[at : at + _BLOCK_ROWS] = shares * 255 + 0.5
    return grey


def used_bits(brightest: int) -> int:
    """The depth of a camera that has written this value: 8, 10, 12, 14 or 16 bits."""
    return max(8, brightest.bit_length() + brightest.bit_length() % 2)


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
