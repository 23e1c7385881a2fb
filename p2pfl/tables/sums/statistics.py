"""The program of `p2pfl stats`: counts, means, deviations and histograms of all sites together.

The first sum only counts values. A column goes on if enough sites have enough of them. The second
sum has its levels or moments; the third, around the mean that is known by then, its histogram.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np

from p2pfl.core.sums.question import SITES_MIN, Summing, Values
from p2pfl.tables.columns.limits import CELL_ROWS
from p2pfl.tables.columns.schema import Count, Record
from p2pfl.tables.columns.table import Categories, Column, Dates, Numbers
from p2pfl.tables.kinds.category import CategorySpec
from p2pfl.tables.kinds.number import NumberSpec
from p2pfl.tables.kinds.protocol import ColumnSpec
from p2pfl.tables.sums.totals import (
    Scale,
    few_sites,
    require_room,
    require_sites,
    summed,
    too_large,
)

_BINS_ASIDE = 64
_BINS_PER_DEVIATION = 25
"""At most; so the bins reach 2.5 deviations from the mean, and the quartiles lie within 1.8."""


class Histogram(Record):
    """Values, rounded to multiples of `width` from `first` on; the end bins have all beyond."""

    first: float
    width: float
    counts: tuple[Count, ...]

    def quantile(self, share: float) -> float:
        """The rounded value up to which lies this share of the rows."""
        ends = np.cumsum(self.counts)
        multiple = round(self.first / self.width) + int(np.searchsorted(ends, share * ends[-1]))
        return float(f"{multiple * self.width:.15g}")


class ColumnFigures(Record):
    """One column; dates are days since 1970.

    Attributes:
        values, missing: the rows with and without a value.
        withheld: why it has no further figures.
        levels, others: the rows of each level of the spec, and of all other levels.
        deviation: that of a sample, with n - 1.
        quartiles: rounded to the histogram's width.
    """

    name: str
    kind: str
    values: Count
    missing: Count
    withheld: str = ""
    levels: dict[str, Count] | None = None
    others: Count | None = None
    mean: float | None = None
    deviation: float | None = None
    quartiles: tuple[float, float, float] | None = None
    histogram: Histogram | None = None


class Statistics(Record):
    """The result; `--json` prints it. The first column is the label."""

    program: Literal["stats"] = "stats"
    version: Literal[1] = 1
    sites: tuple[str, ...]
    rows: Count
    columns: tuple[ColumnFigures, ...]


def check_room(specs: Sequence[ColumnSpec]) -> None:
    """Raises `SumError` if the histograms of these columns do not fit in a sum."""
    values = (2 * _BINS_ASIDE + 3) * sum(isinstance(one, NumberSpec) for one in specs)
    require_room(values, "the histograms have", "choose some columns with --column")


def statistics(
    specs: Sequence[ColumnSpec], columns: Sequence[Column], sites: Sequence[str]
) -> Summing[Statistics]:
    """The figures of these columns, the first of which is the label.

    Raises:
        SumError: too few sites have enough rows.
    """
    numbers = {
        at: (Scale(spec.mean, spec.deviation), column.values[~column.is_missing])
        for at, (spec, column) in enumerate(zip(specs, columns, strict=True))
        if isinstance(spec, NumberSpec) and isinstance(column, Numbers | Dates)
    }
    own = np.array([np.count_nonzero(~column.is_missing) for column in columns])
    is_far = [
        at in numbers and numbers[at][0].is_too_small_for(numbers[at][1]) for at in range(len(own))
    ]
    enough, known, far = yield from summed(own >= CELL_ROWS, own, is_far)
    require_sites(enough[0], "rows", "more sites need more rows")
    rows = round(known[0])
    found = [
        ColumnFigures(
            name=spec.name,
            kind=spec.kind,
            values=round(known[at]),
            missing=rows - round(known[at]),
            withheld=_why_withheld(spec.name, enough[at], far[at]),
        )
        for at, spec in enumerate(specs)
    ]
    numbers = {at: one for at, one in numbers.items() if not found[at].withheld}
    parts = {at: scale.moments(values) for at, (scale, values) in numbers.items()}
    for at, spec in enumerate(specs):
        column = columns[at]
        if isinstance(column, Categories) and not found[at].withheld:
            parts[at] = np.bincount(spec.binned(column), minlength=spec.bins).astype(float)
    for at, total in (yield from _summed_by_column(parts)).items():
        if isinstance(spec := specs[at], CategorySpec):
            summary = spec.summary_of([*map(round, total)])
            found[at] = _with(found[at], levels=summary.levels, others=summary.others)
        else:
            numbers[at] = numbers[at][0].refined(total, known[at]), numbers[at][1]
    parts = {at: _binned(*one) for at, one in numbers.items()}
    for at, total in (yield from _summed_by_column(parts)).items():
        found[at] = _with_numbers(found[at], numbers[at][0], total)
    return Statistics(sites=tuple(sites), rows=rows, columns=tuple(found))


def _why_withheld(name: str, sites: float, far_sites: float) -> str:
    if sites < SITES_MIN:
        return few_sites(sites, "values")
    return too_large(name) if far_sites else ""


def _summed_by_column(parts: Mapping[int, Values]) -> Summing[dict[int, Values]]:
    if not parts:
        return {}
    totals = yield from summed(*parts.values())
    return dict(zip(parts, totals, strict=True))


def _bins(scale: Scale) -> tuple[int, float]:
    """The first bin's multiple of the width, and the width: 1, 2 or 5 times a power of ten."""
    least = scale.spread / _BINS_PER_DEVIATION
    exponent = int(f"{least:e}".partition("e")[2])
    widths = (float(f"{digit}e{exponent}") for digit in (1, 2, 5, 10))
    width = next(width for width in widths if width >= least)
    return round(scale.centre / width) - _BINS_ASIDE, width


def _binned(scale: Scale, values: Values) -> Values:
    """The moments at this better scale, and the histogram."""
    first, width = _bins(scale)
    bins = np.clip(np.floor(values / width + 0.5) - first, 0, 2 * _BINS_ASIDE).astype(np.intp)
    return np.concatenate([scale.moments(values), np.bincount(bins, minlength=2 * _BINS_ASIDE + 1)])


def _with_numbers(column: ColumnFigures, scale: Scale, total: Values) -> ColumnFigures:
    first, width = _bins(scale)
    histogram = Histogram(first=first * width, width=width, counts=tuple(map(round, total[2:])))
    mean = total[0] / column.values
    variance = max(total[1] - total[0] * mean, 0) / (column.values - 1)
    return _with(
        column,
        mean=scale.centre + scale.spread * mean,
        deviation=scale.spread * math.sqrt(variance),
        quartiles=[histogram.quantile(share) for share in (0.25, 0.5, 0.75)],
        histogram=histogram,
    )


def _with(column: ColumnFigures, **figures: object) -> ColumnFigures:
    return ColumnFigures.model_validate({**dict(column), **figures})
