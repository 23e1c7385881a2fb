"""Sparse tensors among named arrays: `name` is stored as three arrays, in coordinate format.

name:indices   (sparse dimensions, n) int64, without duplicates
name:values    (n, ...)
name:shape     (dimensions,) int64
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

INDICES = ":indices"
VALUES = ":values"
SHAPE = ":shape"

DENSE_VALUES_MAX = 1 << 24
"""A sparse tensor with more places than this is exported as its three arrays."""


def tensor_names(arrays: Mapping[str, NDArray[Any]]) -> list[str]:
    """The names of the stored tensors, dense or sparse."""
    return [name.removesuffix(SHAPE) for name in arrays if not name.endswith((INDICES, VALUES))]


def shape_of(arrays: Mapping[str, NDArray[Any]], name: str) -> tuple[int, ...]:
    """The shape of a stored tensor, dense or sparse."""
    return arrays[name].shape if name in arrays else tuple(arrays[name + SHAPE].tolist())


def densified(arrays: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """The same arrays, with a dense one for each sparse tensor up to `DENSE_VALUES_MAX`."""
    result = dict(arrays)
    for name in (name.removesuffix(INDICES) for name in arrays if name.endswith(INDICES)):
        if name in arrays or not {name + VALUES, name + SHAPE} <= arrays.keys():
            continue  # an ordinary array whose name ends so
        shape = shape_of(arrays, name)
        if math.prod(shape) <= DENSE_VALUES_MAX:
            values = result.pop(name + VALUES)
            result[name] = np.zeros(shape, values.dtype)
            result[name][tuple(result.pop(name + INDICES))] = values
            del result[name + SHAPE]
    return result
