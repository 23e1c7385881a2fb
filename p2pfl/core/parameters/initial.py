"""Tells newly initialised weights from trained ones, as far as their values show it."""

from __future__ import annotations

import math

from p2pfl.core.parameters import Layout, Vector

UNRELATED = 0.5
"""A model at this share of another's norm is unrelated to it, and their average is neither."""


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
