"""The standard error of a figure, from how it scatters over blocks of neighbouring test rows.

Neighbours are often alike, as the windows of one text are, so the scatter is taken between blocks
and not between rows (the method of batch means). Two models are compared block by block, since
they find the same rows hard.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import ArrayLike

type Blocks = Sequence[tuple[int, float]]
"""The rows of each block, and a figure on them; NaN where that is not defined."""

BLOCKS = 20
"""Into which an evaluation divides its rows."""
BLOCKS_MIN = 10
"""Fewer give no standard error that can be trusted."""


def slices(rows: int, count: int = BLOCKS) -> list[slice]:
    """Divide some rows into at most so many blocks of nearly equal size."""
    count = max(min(count, rows), 1)
    return [slice(*ends) for ends in pairwise(rows * at // count for at in range(count + 1))]


def standard_error(blocks: ArrayLike) -> tuple[float, int]:
    """Return that of the mean of `Blocks`, and how many have a figure; (0, 0) for under two."""
    table = np.asarray(blocks, np.float64).reshape(-1, 2)
    sizes, values = table[np.isfinite(table[:, 1])].T
    if (count := len(sizes)) < 2:
        return 0.0, 0
    influences = (values - np.average(values, weights=sizes)) * sizes / sizes.sum()
    return math.hypot(*influences) * math.sqrt(count / (count - 1)), count


def paired_error(one: Blocks, other: Blocks) -> tuple[float, int]:
    """As `standard_error`, for the difference of two models; (0, 0) unless their blocks match."""
    if [rows for rows, _ in one] != [rows for rows, _ in other]:
        return 0.0, 0
    return standard_error([(rows, a - b) for (rows, a), (_, b) in zip(one, other, strict=True)])
