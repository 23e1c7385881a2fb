"""Finds the strongest directions of a matrix's unsent movement E, and rounds them to a `Product`.

What sets members apart lies in few directions, but in all values. One step of power iteration finds
them, if it starts from those of the last time (PowerSGD: Vogels et al., NeurIPS 2019). That takes
one pass over E, which gives its *sketch*:

    image = probes @ E.T        back = image @ E

All else works on these two thin arrays, so E may stay on an accelerator.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.matmul import matmul
from p2pfl.epochs.rules.model.products import STEPS, Factor, Floats, MatrixPlace, Product

BYTES_PER_VALUE = 0.27
"""Of a factor, whose step is its root mean square."""
_SPARE = 2
"""Directions that are followed but not sent. They are the strongest once the others have gone."""
_NOISE = 1e-5
"""Of the strongest direction's energy; float32 cannot tell a weaker one from rounding errors."""
_FACTOR_MAX = 127


class Sketch(NamedTuple):
    """Of a movement: (probes, rows) and (probes, columns)."""

    image: Floats
    back: Floats


class SingularDirections(NamedTuple):
    """The movement is near `left.T @ right`. The strongest is first, and `left` is orthonormal."""

    left: Floats
    right: Floats


def probes_for(
    matrix: MatrixPlace, rank: int, last: Factor | None, rng: np.random.Generator
) -> Factor:
    """Return where to look for so many directions: at the `last` ones, and else anywhere."""
    count = rank + _SPARE
    # one is always new, since the movement may turn to columns where all others are 0
    kept = np.empty((0, matrix.columns), np.int8) if last is None else last[: count - 1]
    new = rng.integers(-64, 64, (count - len(kept), matrix.columns), np.int8)
    return np.concatenate([kept, new])


def directions_of(sketch: Sketch) -> SingularDirections | None:
    """Return the singular directions within a sketch; None unless it is finite."""
    image, back = sketch
    gram = matmul(image, image.T)
    if not np.isfinite(gram).all():
        return None
    axes, energies, _ = np.linalg.svd(gram)  # `eigh` wakes OpenBLAS's threads at lower ranks
    is_real = energies > max(_NOISE * energies[0], 1e-20)
    whitening = (axes[:, is_real] / np.sqrt(energies[is_real])).T
    right = matmul(whitening, back)
    gram = matmul(right, right.T)
    if not np.isfinite(gram).all():
        return None
    rotation = np.linalg.svd(gram)[2]
    return SingularDirections(matmul(matmul(rotation, whitening), image), matmul(rotation, right))


def as_probes(directions: SingularDirections) -> Factor:
    """Return the `last` of the next `probes_for`."""
    right = directions.right
    scale = _FACTOR_MAX / np.abs(right).max(1, keepdims=True, initial=1e-20)
    probes: Factor = (right * scale).astype(np.int8)
    return probes


def rounded(
    matrix: MatrixPlace, directions: SingularDirections, rank: int, weight: float
) -> Product:
    """Return up to `rank` directions times a weight, without those that round to nothing."""
    exact = directions.left[:rank]
    left = np.rint(exact / _steps(exact)[:, None])
    fit = _dots(left, exact) / _dots(left, left)  # by least squares
    right = directions.right[:rank] * (np.float32(weight) * fit)[:, None]
    steps = STEPS[np.searchsorted(STEPS[:-1], _steps(right))]
    right = np.rint(right / steps[:, None]).clip(-_FACTOR_MAX, _FACTOR_MAX)
    kept = right.any(1)
    return Product(matrix, left.astype(np.int8)[kept], steps[kept], right.astype(np.int8)[kept])


def _steps(rows: Floats) -> Vector:
    typical = np.sqrt(_dots(rows, rows) / rows.shape[1])
    steps: Vector = np.maximum(typical, np.abs(rows).max(1) / _FACTOR_MAX)
    return steps


def _dots(a: Floats, b: Floats) -> Vector:
    dots: Vector = np.einsum("ki,ki->k", a, b)
    return dots
