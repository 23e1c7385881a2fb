"""The compression of the references that send one byte a weight."""

from __future__ import annotations

import numpy as np


def in_one_byte(change: np.ndarray) -> np.ndarray:
    """Return an array's change as it arrives: in int8, with one scale that is not counted."""
    scale = np.abs(change).max() / 127
    if not 0 < scale < np.inf:
        return change
    return np.rint(change / scale).astype(np.int8) * scale
