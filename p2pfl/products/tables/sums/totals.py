"""What all programs do: sum several arrays at once, scale numbers, and insist on enough rows."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import SITES_MAX, SITES_MIN, VALUES_MAX, Summing, Values
from p2pfl.support.records import CELL_ROWS

_LIMIT = 2.0**29
"""Half of what a sum takes from one site."""
_ROUNDING = SITES_MAX * 2.0**-28
"""Bounds what rounding to the grid adds to a total."""


def summed(*parts: ArrayLike, bound: float | None = None) -> Summing[list[Values]]:
    """The totals of several arrays, each in its own shape, from one sum.

    Args:
        bound: on every site's values; with it they use the whole range of the sum, and lose less.
    """
    arrays = [np.asarray(part, float) for part in parts]
    gain = 1.0 if bound is None else 2.0 ** math.floor(math.log2(_LIMIT / bound))
    total = yield gain * np.concatenate([array.ravel() for array in arrays])
    pieces = np.split(total / gain, np.cumsum([array.size for array in arrays])[:-1])
    return [piece.reshape(array.shape) for piece, array in zip(pieces, arrays, strict=True)]


def require_room(values: int, what: str, fix: str) -> None:
    """Raises `SumError` if a sum cannot hold so many values."""
    if values > VALUES_MAX:
        raise SumError(f"{what} {values:,} values, and a sum holds {VALUES_MAX:,}; {fix}")


def require_sites(sites: float, rows: str, fix: str) -> None:
    """Raises `SumError` unless enough sites have such rows of `CELL_ROWS` people."""
    if sites < SITES_MIN:
        raise SumError(
            f"{few_sites(sites, rows)}, so totals would show a single site's figures; {fix}"
        )


def few_sites(sites: float, rows: str) -> str:
    """As in `only 1 site has complete rows of 10 people or more`."""
    who = {0: "no site has", 1: "only 1 site has"}.get(round(sites), f"only {sites:.0f} sites have")
    return f"{who} {rows} of {CELL_ROWS} people or more"


@dataclass(frozen=True)
class Scale:
    """Brings a column's values near zero and to a size near one, on which sums are precise."""

    centre: float
    spread: float

    def of(self, values: Values) -> Values:
        """The scaled values."""
        return (values - self.centre) / self.spread

    def moments(self, values: Values) -> Values:
        """(2,) the sum of the scaled values, and that of their squares."""
        scaled = self.of(values)
        return np.array([scaled.sum(), scaled @ scaled])

    def is_too_small_for(self, values: Values) -> bool:
        """Whether their `moments` do not fit in a sum."""
        return not self.moments(values)[1] < _LIMIT

    def refined(self, moments: Values, rows: float) -> Scale:
        """From the total `moments`: the mean, and at least the deviation, despite rounding."""
        first, second = moments.tolist()
        mean = first / rows
        squares = max(second - first * mean, 0) + _ROUNDING * (1 + 2 * abs(mean))
        return Scale(self.centre + self.spread * mean, self.spread * math.sqrt(squares / rows))


def too_large(name: str) -> str:
    """The sentence for a column with values for which the spec's scale is too small."""
    return (
        f"at some site, '{name}' has values far outside the spec's range; correct its unit or a "
        "stand-in for missing values there, or widen the range in the spec"
    )
