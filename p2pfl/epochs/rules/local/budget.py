"""How the bytes of an update are divided between the directions of matrices and single values.

All matrices get the same rank, and where that is low they take turns. Single values are for
vectors, for thin matrices, for embeddings, and for any matrix of which the update can carry much.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.local.factors import BYTES_PER_VALUE
from p2pfl.epochs.rules.model.coding import FACTOR_VALUES_MAX
from p2pfl.epochs.rules.model.products import RANK_MAX, MatrixPlace
from p2pfl.epochs.rules.model.update import VALUES_MAX

_SINGLES = 0.2
"""The least share of the bytes for single values, since a bias counts for more than a weight."""
_AMPLE = 0.125
"""With so many bytes per value of a model, single values do nearly as well in half the time."""
_RANK_MIN = 4
"""A pass for one direction costs nearly as much as one for so many."""
_TALL, _STILL = 8, 1 / 16
"""A sparsely updated embedding learns faster from single values, and a tied one from factors."""
_CHEAP_RANK, _CHEAP_SHARE = 16, 0.02
"""So many directions, or this share of the values, cost about as much as a pass over them."""


def cheap_bytes(size: int, matrices: Sequence[MatrixPlace]) -> int:
    """Return the size below which an update hardly saves any processor time."""
    factors = _CHEAP_RANK * BYTES_PER_VALUE * sum(one.sides for one in matrices)
    return round(min(factors + _CHEAP_SHARE * (size - _size(matrices)), _CHEAP_SHARE * size))


def may_be_embedding(matrix: MatrixPlace) -> bool:
    """Whether a direction would spend nearly all its bytes on the rows."""
    return matrix.rows > _TALL * matrix.columns


def is_mostly_still(sample: Vector) -> bool:
    """Whether most of a movement is next to nothing, as in the rows that no token has used."""
    sizes = np.abs(sample)
    return bool(sizes.size and np.median(sizes) <= _STILL * np.sqrt(np.square(sizes).mean()))


class Ranks:
    """Gives out whole ranks, and keeps the fractions for later updates."""

    def __init__(self, matrices: Sequence[MatrixPlace]) -> None:
        self._all_values = _size(matrices)
        self._credit = {
            one: _RANK_MIN * index / len(matrices) for index, one in enumerate(matrices)
        }

    def take(
        self, matrices: Sequence[MatrixPlace], size: int, nbytes: int
    ) -> tuple[dict[MatrixPlace, int], int]:
        """Return the ranks of those that travel as factors, and the count of single values.

        A matrix of rank 0 waits for its turn. A single value takes about a byte.
        """
        if not matrices or min(nbytes, VALUES_MAX) >= _AMPLE * size:
            return {}, nbytes
        share = max(_SINGLES, 1 - self._all_values / size)
        singles = min(share * nbytes, (size - _size(matrices)) / 2)
        sides = sum(one.sides for one in matrices)
        values = min((nbytes - singles) / BYTES_PER_VALUE, FACTOR_VALUES_MAX - _RANK_MIN * sides)
        rank, ranks = min(values / sides, RANK_MAX), {}
        for one in matrices:
            if 0 < 2 * rank < min(one.rows, one.columns):
                credit = self._credit[one] + rank
                whole = int(credit) if credit >= _RANK_MIN else 0
                ranks[one], self._credit[one] = min(whole, RANK_MAX), credit - whole
        spent = rank * BYTES_PER_VALUE * sum(one.sides for one in ranks)
        return ranks, max(round(nbytes - spent), 1)


def spans_between(matrices: Iterable[MatrixPlace], size: int) -> list[slice]:
    """Return the places of a model that lie in none of these rising matrices."""
    spans, begin = [], 0
    for one in (*matrices, MatrixPlace(size, 0, 0)):
        if begin < one.start:
            spans.append(slice(begin, one.start))
        begin = one.span.stop
    return spans


def _size(matrices: Sequence[MatrixPlace]) -> int:
    return sum(one.rows * one.columns for one in matrices)
