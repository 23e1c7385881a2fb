"""Gaussian noise from a source of random bytes.

Sum and noise are rounded to a common grid before they are added, so the last bits of the result
tell nothing (Jin et al., arXiv:2112.05307).
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import chunks

type RandomBytes = Callable[[int], bytes]

MARGIN = 0.999
"""Records are clipped to this share of C; the rest covers rounding, to float32 and to the grid."""
_GRID_BITS = 24


def add_noise(
    total: NDArray[np.float64],
    clip: float,
    sigma: float,
    draw: Callable[[int], NDArray[np.float64]],
) -> NDArray[np.float64]:
    """Add N(0, (sigma clip)^2) to a (d,) sum in place, on a grid of a power of two.

    Args:
        draw: gives so many standard normal values.
    """
    # rounding moves two sums apart by at most sqrt(d) steps, which must fit in the margin
    step = clip * min(sigma / 2**_GRID_BITS, (1 - MARGIN) / 2 / math.sqrt(total.size))
    step = 2.0 ** math.floor(math.log2(step))
    for at in chunks(total.size):
        noise = draw(at.stop - at.start) * (sigma * clip / step)
        total[at] = (np.rint(total[at] / step) + np.rint(noise)) * step
    return total


def uniform(size: int, random_bytes: RandomBytes) -> NDArray[np.float64]:
    """(size,) in [0, 1), of 53 bits each."""
    values: NDArray[np.float64] = (np.frombuffer(random_bytes(8 * size), "<u8") >> 11).astype(
        float
    ) * 2.0**-53
    return values


def normal(size: int, random_bytes: RandomBytes) -> NDArray[np.float64]:
    """Box-Muller; each pair gives one value, since two would constrain each other."""
    radius = np.sqrt(-2 * np.log1p(-uniform(size, random_bytes)))
    return radius * np.cos(2 * np.pi * uniform(size, random_bytes))
