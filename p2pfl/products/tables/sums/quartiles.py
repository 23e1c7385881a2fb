"""Histograms, and the further sums that narrow down a quartile whose bin holds too many rows.

Bins follow the deviation, so most values of a skewed column fall into the first one. Such a bin is
split into ten, again and again, until the quartile's bin holds few rows, or a single value.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from p2pfl.products.sums.rules.question import Summing, Values
from p2pfl.products.tables.sums.totals import summed
from p2pfl.support.records import CELL_ROWS, Count, Record

SHARES = 0.25, 0.5, 0.75
_BIN_SHARE = 0.02
"""A quartile is precise enough once its bin holds no more than this share of the rows."""
_SPLITS_MAX = 8
_PARTS = 10
_ASIDE = _PARTS // 2 + 1
"""The finer bins on either side of a bin's middle; the outermost holds all values beyond."""
_DIGITS_MAX = 12


class Histogram(Record):
    """Values, rounded to multiples of `width` from `first` on; the end bins have all beyond."""

    first: float
    width: float
    counts: tuple[Count, ...]

    def quantile(self, share: float) -> float:
        """The rounded value up to which lies this share of the rows."""
        multiple = round(self.first / self.width) + self._bin_of(share)
        return float(f"{multiple * self.width:.15g}")

    def is_coarse_at(self, share: float) -> bool:
        """Whether the bin of a quantile holds too many rows to say where in it that lies."""
        return self.counts[self._bin_of(share)] > max(_BIN_SHARE * sum(self.counts), CELL_ROWS)

    def _bin_of(self, share: float) -> int:
        ends = np.cumsum(self.counts)
        return int(np.searchsorted(ends, share * ends[-1]))


class Quartile(NamedTuple):
    """A quartile, rounded to a multiple of `step`."""

    value: float
    step: float


def bin_numbers(values: Values, width: float, first: int, last: int) -> Values:
    """Count the values by their nearest multiple of `width`, from the `first` to the `last`."""
    bins = np.clip(np.floor(values / width + 0.5) - first, 0, last - first).astype(np.intp)
    return np.bincount(bins, minlength=last - first + 1).astype(float)


def quartiles(
    histograms: Mapping[int, Histogram], values: Mapping[int, Values]
) -> Summing[dict[int, list[Quartile]]]:
    """Return the quartiles of some columns, given their histograms and this site's values."""
    finest = {(at, share): one for at, one in histograms.items() for share in SHARES}
    coarse = [key for key, one in finest.items() if _may_split(one, key[1])]
    for _ in range(_SPLITS_MAX):
        if not coarse:
            break
        grids = {key: _finer_grid(finest[key], key[1]) for key in coarse}
        parts = (_counts_on(values[at], *grid) for (at, _), grid in grids.items())
        totals = yield from summed(*parts)
        coarse = []
        for (key, (middle, width)), (*counts, between) in zip(grids.items(), totals, strict=True):
            first = (middle - _ASIDE) * width
            finest[key] = Histogram(first=first, width=width, counts=tuple(map(round, counts)))
            if round(between) and _may_split(finest[key], key[1]):
                coarse.append(key)
    return {
        at: [Quartile(finest[at, one].quantile(one), finest[at, one].width) for one in SHARES]
        for at in histograms
    }


def _may_split(histogram: Histogram, share: float) -> bool:
    has_digits_left = abs(histogram.quantile(share)) < histogram.width * 10**_DIGITS_MAX
    return has_digits_left and histogram.is_coarse_at(share)


def _finer_grid(histogram: Histogram, share: float) -> tuple[int, float]:
    """The middle of the quantile's bin as a multiple of the finer width, and that width."""
    width = float(f"{histogram.width / _PARTS:.1g}")
    return round(histogram.quantile(share) / width), width


def _counts_on(values: Values, middle: int, width: float) -> Values:
    """The finer bins, and then how many of their values lie between two multiples of the width."""
    multiples = values / width
    near = multiples[np.abs(multiples - middle) < _ASIDE - 0.5]
    between = np.count_nonzero(np.abs(near - near.round()) > 1e-6)
    return np.append(bin_numbers(values, width, middle - _ASIDE, middle + _ASIDE), between)
