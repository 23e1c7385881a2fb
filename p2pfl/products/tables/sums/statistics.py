"""The program of `p2pfl stats`: counts, means, deviations and histograms of all sites together.

The first sum only counts values. A column goes on if enough sites have enough of them, and if the
second sum finds no level that one site alone has. The third has its levels or moments; the fourth,
around the mean that is known by then, its histogram. Further sums narrow down the quartiles.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Literal, Self

import numpy as np
from pydantic import model_validator

from p2pfl.products.sums.rules.question import EDITION, SITES_MIN, Summing, Values
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.table import Categories, Column, Dates, Numbers
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.kinds.number import NumberSpec
from p2pfl.products.tables.kinds.protocol import ColumnSpec
from p2pfl.products.tables.sums import cautions
from p2pfl.products.tables.sums.quartiles import SHARES, Histogram, bin_numbers, quartiles
from p2pfl.products.tables.sums.totals import (
    Scale,
    few_sites,
    require_room,
    require_sites,
    summed,
    too_large,
)
from p2pfl.support.records import CELL_ROWS, Count, Record

_BINS_ASIDE = 64
_BINS_PER_DEVIATION = 25
"""At most; so the bins reach 2.5 deviations from the mean, and the quartiles lie within 1.8."""


class ColumnFigures(Record):
    """One column; dates are days since 1970.

    Attributes:
        values, missing: the rows with and without a value; see `Statistics` for the label.
        outside: the values outside the spec's range.
        withheld: why it has no further figures.
        levels, others: the rows of each level of the spec, and of all other levels.
        rare: the places of those that fewer than `CELL_ROWS` people have; `others` is the last.
        deviation: that of a sample, with n - 1.
        quartiles: each is rounded to a multiple of its step, or else of the histogram's width.
    """

    name: str
    kind: str
    values: Count
    missing: Count | None
    outside: Count | None = None
    withheld: str = ""
    levels: dict[str, Count] | None = None
    others: Count | None = None
    rare: tuple[Count, ...] = ()
    mean: float | None = None
    deviation: float | None = None
    quartiles: tuple[float, float, float] | None = None
    quartile_steps: tuple[float, float, float] | None = None
    histogram: Histogram | None = None


class Statistics(Record):
    """The result; `--json` prints it.

    Attributes:
        edition: of the program that the sites have run.
        study: the digest of the sites' study, if they have one.
        rows: those that have a label. No figure covers the others.
        columns: the first is the label. Edition 0 does not count the rows that lack it.
    """

    program: Literal["stats"] = "stats"
    version: Literal[1] = 1
    edition: Count = 0
    study: str = ""
    sites: tuple[str, ...]
    rows: Count
    columns: tuple[ColumnFigures, ...]

    @model_validator(mode="after")
    def _without_uncounted(self) -> Self:
        """Release 0.4 has stored a 0 where it had not counted."""
        if self.edition == 0 and self.columns:
            label = self.columns[0].model_copy(update={"missing": None})
            object.__setattr__(self, "columns", (label, *self.columns[1:]))
        return self


def check_room(specs: Sequence[ColumnSpec]) -> None:
    """Raises `SumError` if the histograms of these columns do not fit in a sum."""
    values = (2 * _BINS_ASIDE + 3) * sum(isinstance(one, NumberSpec) for one in specs)
    require_room(values, "the histograms have", "choose some columns with --column")


def statistics(
    specs: Sequence[ColumnSpec],
    columns: Sequence[Column],
    sites: Sequence[str],
    *,
    unlabelled: int = 0,
    people: People = EACH_ROW,
) -> Summing[Statistics]:
    """The figures of these columns, the first of which is the label.

    Args:
        unlabelled: this site's rows without a label, which are in none of the columns.
        people: whose the rows of the columns are.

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
    is_enough = [people.are_enough(~column.is_missing) for column in columns]
    enough, known, far = yield from summed(is_enough, own, is_far)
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
    found = yield from _with_cautions(found, specs, columns, unlabelled)
    numbers = {at: one for at, one in numbers.items() if not found[at].withheld}
    parts = {at: scale.moments(values) for at, (scale, values) in numbers.items()}
    for at, spec in enumerate(specs):
        column = columns[at]
        if isinstance(column, Categories) and not found[at].withheld:
            persons = people.counts(spec.binned(column), spec.bins)[:-1]
            parts[at] = np.r_[_level_counts(spec, column), persons]
    for at, total in (yield from _summed_by_column(parts)).items():
        if isinstance(spec := specs[at], CategorySpec):
            summary = spec.summary_of([*map(round, total[: spec.bins])])
            rare = [place for place, n in enumerate(total[spec.bins :]) if 0 < n < CELL_ROWS]
            found[at] = _with(found[at], levels=summary.levels, others=summary.others, rare=rare)
        else:
            numbers[at] = numbers[at][0].refined(total, known[at]), numbers[at][1]
    parts = {at: _binned(*one) for at, one in numbers.items()}
    for at, total in (yield from _summed_by_column(parts)).items():
        found[at] = _with_numbers(found[at], numbers[at][0], total)
    histograms = {at: one.histogram for at, one in enumerate(found) if one.histogram}
    values = {at: numbers[at][1] for at in histograms}
    for at, three in (yield from quartiles(histograms, values)).items():
        figures, steps = zip(*three, strict=True)
        found[at] = _with(found[at], quartiles=figures, quartile_steps=steps)
    return Statistics(edition=EDITION, sites=tuple(sites), rows=rows, columns=tuple(found))


def _with_cautions(
    found: Sequence[ColumnFigures],
    specs: Sequence[ColumnSpec],
    columns: Sequence[Column],
    unlabelled: int,
) -> Summing[list[ColumnFigures]]:
    """Count rows without a label and values outside their range; withhold one site's levels."""
    parts: dict[int, Values] = {}
    for at, (spec, column) in enumerate(zip(specs, columns, strict=True)):
        if found[at].withheld:
            continue
        if isinstance(spec, NumberSpec) and isinstance(column, Numbers | Dates):
            parts[at] = np.array(float(cautions.is_outside(spec, column.values).sum()))
        elif isinstance(spec, CategorySpec) and isinstance(column, Categories):
            parts[at] = cautions.holdings(_level_counts(spec, column)[: len(spec.levels)])
    lacking, *totals = yield from summed(unlabelled, *parts.values())
    checked = [_with(found[0], missing=round(float(lacking))), *found[1:]]
    for at, total in zip(parts, totals, strict=True):
        if not isinstance(spec := specs[at], CategorySpec):
            checked[at] = _with(checked[at], outside=round(float(total)))
        elif alone := cautions.held_by_one_site(total):
            why = f"only one site has the level '{spec.levels[alone[0]]}', whose rows are its own"
            checked[at] = _with(checked[at], withheld=why)
    return checked


def _level_counts(spec: ColumnSpec, column: Categories) -> Values:
    return np.bincount(spec.binned(column), minlength=spec.bins).astype(float)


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
    counts = bin_numbers(values, width, first, first + 2 * _BINS_ASIDE)
    return np.concatenate([scale.moments(values), counts])


def _with_numbers(column: ColumnFigures, scale: Scale, total: Values) -> ColumnFigures:
    first, width = _bins(scale)
    histogram = Histogram(first=first * width, width=width, counts=tuple(map(round, total[2:])))
    mean = total[0] / column.values
    variance = max(total[1] - total[0] * mean, 0) / (column.values - 1)
    return _with(
        column,
        mean=scale.centre + scale.spread * mean,
        deviation=scale.spread * math.sqrt(variance),
        quartiles=[histogram.quantile(share) for share in SHARES],
        histogram=histogram,
    )


def _with(column: ColumnFigures, **figures: object) -> ColumnFigures:
    return ColumnFigures.model_validate({**dict(column), **figures})
