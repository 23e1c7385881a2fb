"""Finds the strongest directions of a matrix's unsent movement E, and rounds them to a `Product`.

What sets members apart lies in few directions, but in all values. One step of power iteration finds
them, if it starts from those of the last time (PowerSGD: Vogels et al., NeurIPS 2019). That takes
one pass over E, which gives its *sketch*:

    image = probes @ E.T        back = image @ E

All else works on these two thin arrays, where they lie, and on a *stack* of all with one shape at a
time. The host gets only their Gram matrices, and the rounded factors.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np

from p2pfl.core.parameters.arrays import Array, Arrays
from p2pfl.epochs.rules.model.products import STEPS, Factor, Floats, MatrixPlace, Product

BYTES_PER_VALUE = 0.27
"""Of a factor, whose step is its root mean square."""
_SPARE = 2
"""Directions that are followed but not sent. They are the strongest once the others have gone."""
_NOISE = 1e-5
"""Of the strongest direction's energy; float32 cannot tell a weaker one from rounding errors."""
_FACTOR_MAX = 127
_TINY = 1e-30
"""Is added to a divisor, which is 0 for a direction that is only noise."""


class Sketch(NamedTuple):
    """Of the movements of n matrices: (n, probes, rows) and (n, probes, columns)."""

    matrices: Sequence[MatrixPlace]
    image: Array
    back: Array


class Found(NamedTuple):
    """What a sketch has shown of one matrix; `probes` are the `last` of the next `probes_for`."""

    product: Product
    probes: Factor


def probes_for(
    matrix: MatrixPlace, rank: int, last: Factor | None, rng: np.random.Generator
) -> Factor:
    """Return where to look for so many directions: at the `last` ones, and else anywhere."""
    count = rank + _SPARE
    # one is always new, since the movement may turn to columns where all others are 0
    kept = np.empty((0, matrix.columns), np.int8) if last is None else last[: count - 1]
    new = rng.integers(-64, 64, (count - len(kept), matrix.columns), np.int8)
    return np.concatenate([kept, new])


def packed_bytes(products: Sequence[Product]) -> int:
    """Estimate their size in an update."""
    return round(BYTES_PER_VALUE * sum(one.left.size + one.right.size for one in products))


def batches(probes: Mapping[MatrixPlace, Factor], most: int) -> Iterator[list[list[MatrixPlace]]]:
    """Yield the stacks to work on together, whose sketches have about `most` values."""
    stacks: dict[tuple[int, ...], list[MatrixPlace]] = {}
    values = 0
    for matrix, own in probes.items():
        if values and values + len(own) * matrix.sides > most:
            yield list(stacks.values())
            stacks, values = {}, 0
        stacks.setdefault((matrix.rows, *own.shape), []).append(matrix)
        values += len(own) * matrix.sides
    if values:
        yield list(stacks.values())


def strongest(sketches: Sequence[Sketch], weight: float, arrays: Arrays) -> Iterator[Found]:
    """Yield the directions of each finite sketch times a weight; the host waits three times."""
    matmul, put = arrays.matmul, arrays.put
    whitenings, rights = [], []
    firsts = arrays.get_all([matmul(one.image, one.image.mT) for one in sketches])
    for sketch, grams in zip(sketches, firsts, strict=True):
        whitenings.append(put(_whitening(grams)))
        rights.append(matmul(whitenings[-1], sketch.back))
    seconds = arrays.get_all([matmul(one, one.mT) for one in rights])
    rounded: list[Array] = []
    for sketch, whitening, right, grams in zip(sketches, whitenings, rights, seconds, strict=True):
        rotation = put(np.linalg.svd(_finite_or_zeros(grams))[2])
        # the movement is near `left.T @ right`; the strongest is first, and `left` is orthonormal
        left, right = matmul(matmul(rotation, whitening), sketch.image), matmul(rotation, right)
        rounded += *_rounded(left, right, weight, arrays), _as_probes(right, arrays)
    on_host = arrays.get_all(rounded)
    stacks = [on_host[at : at + 4] for at in range(0, len(on_host), 4)]
    for sketch, first, second, stack in zip(sketches, firsts, seconds, stacks, strict=True):
        found = zip(sketch.matrices, *stack, strict=True)
        for matrix, left, steps, right, probes in compress(
            found, np.isfinite(first + second).all((1, 2))
        ):
            if not (kept := right.any(1)).all():  # others have rounded to nothing
                left, steps, right = left[kept], steps[kept], right[kept]
            yield Found(Product(matrix, left, steps, right), probes[probes.any(1)])


def _finite_or_zeros(grams: Floats) -> Floats:
    is_finite = np.isfinite(grams)
    return grams if is_finite.all() else np.where(is_finite.all((1, 2), keepdims=True), grams, 0)


def _whitening(grams: Floats) -> Floats:
    """Return what makes each image orthonormal, with rows of zeros for what is only noise."""
    # `eigh` wakes OpenBLAS's threads at lower ranks
    axes, energies, _ = np.linalg.svd(_finite_or_zeros(grams))
    is_real = energies > np.maximum(_NOISE * energies[:, :1], 1e-20)
    whitening: Floats = (axes / np.sqrt(np.where(is_real, energies, np.inf))[:, None]).mT
    return whitening


def _as_probes(right: Array, arrays: Arrays) -> Array:
    scale = _FACTOR_MAX / (arrays.xp.amax(abs(right), -1) + _TINY)
    return arrays.cast(right * scale[..., None], arrays.xp.int8)


def _rounded(left: Array, right: Array, weight: float, arrays: Arrays) -> tuple[Array, ...]:
    """Return the factors and the steps of all but the spare directions."""
    xp, exact = arrays.xp, left[:, :-_SPARE]
    left = (exact / (_steps(exact, arrays) + _TINY)[..., None]).round()
    fit = _dots(left, exact, arrays) / (_dots(left, left, arrays) + _TINY)  # by least squares
    right = right[:, :-_SPARE] * (weight * fit)[..., None]
    table = arrays.constant(STEPS)
    steps = table[xp.searchsorted(table[:-1], _steps(right, arrays))]
    right = (right / steps[..., None]).round().clip(-_FACTOR_MAX, _FACTOR_MAX)
    return arrays.cast(left, xp.int8), steps, arrays.cast(right, xp.int8)


def _steps(rows: Array, arrays: Arrays) -> Array:
    xp = arrays.xp
    typical = xp.sqrt(_dots(rows, rows, arrays) / rows.shape[-1])
    return xp.maximum(typical, xp.amax(abs(rows), -1) / _FACTOR_MAX)


def _dots(a: Array, b: Array, arrays: Arrays) -> Array:
    return arrays.xp.einsum("nki,nki->nk", a, b)
