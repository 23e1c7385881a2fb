"""Tells new weights from trained ones, and from another draw, as far as their values show it."""

from __future__ import annotations

import math

import numpy as np

from p2pfl.core.parameters import Layout, Vector

UNRELATED = 0.5
"""A model at this share of another's norm is unrelated to it, and their average is neither."""
_MARK_BITS, _MARKED_VALUES = 64, 1 << 16


def trained_arrays(layout: Layout, weights: Vector) -> int:
    """Count the arrays that are not plainly as a library initialises them; 0 for a new model.

    Biases and norm layers start constant, or, in torch, within 1 / sqrt(inputs) like their matrix.
    Training soon takes some values beyond that. Without any vector, the matrices decide.
    """
    bound = 0.0
    matrices = []
    vectors = []
    for array in layout.views(weights).values():
        if not array.size:
            continue
        low, high = float(array.min()), float(array.max())
        if array.ndim > 1:
            bound = 1.0001 / math.sqrt(array.size / len(array))
            matrices.append(low == high or max(-low, high) <= bound)
        else:
            is_drawn = bool(matrices) and matrices[-1] and max(-low, high) <= bound
            vectors.append(low == high or is_drawn)
    return (vectors or matrices).count(False)


def mark_of(layout: Layout, weights: Vector) -> int | None:
    """Return 64 bits that tell one draw of first weights from another; None without matrices.

    Each is the sign of a sum of weights, so a few steps or another processor change few of them.
    """
    sums = np.zeros(_MARK_BITS)
    for array in layout.views(weights).values():
        if array.ndim > 1:
            values = array.ravel()[:_MARKED_VALUES]
            sums += np.bincount(np.arange(values.size) % _MARK_BITS, values, _MARK_BITS)
    return int.from_bytes(np.packbits(sums > 0).tobytes()) if sums.any() else None


def are_unrelated(mark: int, other: int) -> bool:
    """Whether two marks are of independent draws, which differ in 32 ± 4 of their bits."""
    return (mark ^ other).bit_count() > _MARK_BITS // 4
