"""What the values of first weights show: whether they are new, and which draw they come from.

An array counts as new only if there is evidence for that, and all others *may be trained*. So a
mistake about an unusual initialisation ends in a refusal, and not in the loss of a trained model.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Layout, Vector

UNRELATED = 0.5
"""A model at this share of another's norm is unrelated to it, and their average is neither."""
SAME_START = "load the same file at all members, or give them the same seed if they load none"
"""The cure for first weights that exclude each other."""
_MARK_BITS, _MARKED_VALUES, _PRESENT_VALUES = 64, 1 << 16, 1 << 12
_CHANCE = 1e-6
"""How often a test may take a new array for a trained one."""
_SHAPED_VALUES = 256
"""Fewer values do not show their distribution."""
_TELLING_VALUES = 32
"""Training that matters takes one of so many values beyond the bound of their draw."""
_SIDE = 128
"""Of the part of a matrix whose singular values are computed."""
_FINENESS = 20
"""A mark of sines changes wholly once the weights have moved by a tenth, but not by rounding."""


class Beginning(NamedTuple):
    """Describes first weights. A mark is 0 if there is nothing to mark; see `mark_of`.

    Attributes:
        loaded: grows with the signs of training; 0 for a new model.
        loaded_mark: of the matrices that may be trained. Weights with unrelated ones exclude each
            other, since either may be the model that the user means.
        mark: of the new matrices. Weights with unrelated ones must not be averaged.
    """

    loaded: int
    loaded_mark: int
    mark: int


def beginning_of(layout: Layout, weights: Vector) -> Beginning:
    """Examine (d,) float32 first weights; running statistics are no evidence, and are left out."""
    views = layout.views(weights).values()
    ends = accumulate(one.size for one in views)
    arrays = [
        a for a, end in zip(views, ends, strict=True) if a.size and end <= layout.trained_size
    ]
    has_constant = any(_is_constant(one) and (one.size > 1 or not one.any()) for one in arrays)
    varied = [
        (one, _is_torchs(arrays, at)) for at, one in enumerate(arrays) if not _is_constant(one)
    ]
    # a short bias that has trained from zeros often lies within torch's bound by chance
    drawn_values = sum(
        one.size for one, is_torchs in varied if is_torchs and (one.ndim > 1 or _is_uniform(one))
    )
    loaded = sum(one.ndim < 2 and not (is_torchs or _is_uniform(one)) for one, is_torchs in varied)
    has_new_vectors, is_evident = not loaded, bool(loaded)
    with_new_bias = [one for one, bias in pairwise(arrays) if bias.size > 1 and not bias.any()]
    new: list[Vector] = []
    trained: list[Vector] = []
    for array, is_torchs in varied:
        if array.ndim > 1:
            # A normal draw looks like a trained matrix, so the arrays that train with it must tell.
            is_redrawn = drawn_values >= _TELLING_VALUES and not _has_torchs_scale(array)
            is_vouched_for = has_new_vectors and (has_constant or is_redrawn)
            is_vouched_for |= any(array is one for one in with_new_bias)  # as a new head is
            has_structure = _has_structure(array)
            is_evident |= has_structure
            signs = has_structure + (not (is_torchs or is_vouched_for or _is_uniform(array)))
            (trained if signs else new).append(array)
            loaded += signs
    if weights.size >= _SHAPED_VALUES and all(one.ndim < 2 for one in arrays):
        (trained if loaded else new).append(weights)  # a network may come as one vector
    if not loaded:
        return Beginning(0, 0, mark_of(new))
    scaled = [_sample(one) / (_sample(one).std() or 1) for one in trained or new]
    if not is_evident:  # nothing tells such a draw from its training, so only equal ones may mix
        scaled = [np.sin(_FINENESS * one) for one in scaled]
    scaled = [one / math.sqrt(one.size) for one in scaled]
    # the average of two new heads of one layer is as good as either
    return Beginning(loaded, mark_of(scaled), mark_of(new) if len(new) > 1 else 0)


def _sample(array: Vector) -> Vector:
    return array.ravel()[:_MARKED_VALUES]


def _bound_of_torch(matrix: Vector) -> float:
    """Return the bound within which torch draws a matrix and its bias, rounded up for bfloat16."""
    return 1.004 / math.sqrt(matrix.size / len(matrix))


def _is_torchs(arrays: list[Vector], at: int) -> bool:
    """Whether an array fills torch's bound for its layer, whose matrix it is or stands beside."""
    array = arrays[at]
    before = next((one for one in reversed(arrays[: at + 1]) if one.ndim > 1), None)
    after = next((one for one in arrays[at:] if one.ndim > 1), None)
    top = max(-float(array.min()), float(array.max()))
    bounds = (_bound_of_torch(one) for one in (before, after) if one is not None)
    return any(
        top <= one and (top / one) ** min(array.size, _SHAPED_VALUES) > _CHANCE for one in bounds
    )


def _has_torchs_scale(matrix: Vector) -> bool:
    """Whether a matrix may be torch's own draw after a little training."""
    spread = math.sqrt(3) * float(_sample(matrix).std(dtype=np.float64))
    return 0.8 < spread / _bound_of_torch(matrix) < 1.25


def _is_constant(array: Vector) -> bool:
    """Whether all values are equal; or, as in the bias of an LSTM's gates, of two kinds."""
    low, high = array.min(), array.max()
    has_gates = array.ndim == 1 and array.size > 8 and np.isin(array, (low, high)).all()
    return bool(low == high or has_gates)


def _is_uniform(array: Vector) -> bool:
    """Whether the values are evidently a uniform draw around 0, within whatever bound."""
    sizes = np.sort(np.abs(_sample(array)))
    count, top = sizes.size, float(sizes[-1])
    if count < _SHAPED_VALUES or not 0 < top < math.inf:
        return False
    # the test of Kolmogorov and Smirnov; weights that were rounded to bfloat16 are that far off
    gap = float(np.abs(sizes / top - np.arange(1, count + 1) / count).max()) - 2**-8
    gap = max(gap, abs(float((_sample(array) > 0).mean()) - 0.5))
    return gap < math.sqrt(math.log(2 / _CHANCE) / (2 * count))


def _has_structure(array: Vector) -> bool:
    """Whether a direction stands out, as none does in a random matrix (Marchenko and Pastur)."""
    forms = array.reshape(len(array), -1), array.reshape(-1, array.shape[-1])
    corner = max(forms, key=lambda one: min(one.shape))[:_SIDE, : 2 * _SIDE].astype(np.float64)
    if not np.isfinite(corner).all():
        return False
    corner -= corner.mean()
    edge = float(corner.std()) * (sum(map(math.sqrt, corner.shape)) + 2)
    return bool(np.linalg.eigvalsh(corner @ corner.T)[-1] > edge**2 > 0)


def mark_of(matrices: list[Vector]) -> int:
    """Return 64 bits that tell one draw of these arrays from another; 0 if they are constant.

    Each is the sign of a sum of weights, so a few steps or another processor change few of them.
    """
    parts = [_sample(one) - _sample(one).mean() for one in matrices if not _is_constant(one)]
    sums = np.zeros(_MARK_BITS)
    if len(parts) > 1 and max(part.size for part in parts) < _MARK_BITS:
        values = np.concatenate(parts)  # too few to give each sum its own
        sums += (
            np.sin(np.outer(np.arange(_MARK_BITS) + 1, np.arange(values.size) + 1) ** 2) @ values
        )
    else:
        for part in parts:
            sums += np.bincount(np.arange(part.size) % _MARK_BITS, part, _MARK_BITS)
    return int.from_bytes(np.packbits(sums > 0).tobytes())


def present_mark(layout: Layout, read: Callable[[NDArray[np.intp]], Vector]) -> int:
    """Return a mark of a model as it is now, or 0; `read` returns its values at some places."""
    ends = accumulate(entry.size for entry in layout.entries)
    spans = [
        (end - entry.size, end)
        for entry, end in zip(layout.entries, ends, strict=True)
        if len(entry.shape) > 1 and entry.size and end <= layout.trained_size
    ]
    parts = [
        read(np.arange(first, end, (end - first) // _PRESENT_VALUES + 1))
        for first, end in spans or [(0, layout.size)]
    ]
    if sum(one.size for one in parts) < _SHAPED_VALUES:  # so few may well be alike by chance
        return 0
    return mark_of([one / (np.linalg.norm(one) or 1) for one in parts])


def are_unrelated(mark: int, other: int) -> bool:
    """Whether two marks are of independent draws, which differ in 32 ± 4 of their bits."""
    return bool(mark and other) and (mark ^ other).bit_count() > _MARK_BITS // 4
