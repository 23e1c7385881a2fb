"""The figures of one column at every site and overall, with histograms on common bins.

Means and deviations of exact summaries are exact. Quantiles and histograms are estimates: a summary
has only the mean and size of each group of neighbouring values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.spellings import LevelIndex
from p2pfl.products.tables.kinds import KINDS
from p2pfl.products.tables.kinds.category import CategorySummary, level_order, merge_categories
from p2pfl.products.tables.kinds.date import DateSummary
from p2pfl.products.tables.kinds.number import NumberSummary, merge_numbers
from p2pfl.products.tables.kinds.protocol import ColumnSummary
from p2pfl.support.records import Record

Floats = NDArray[np.float64]

PERCENTILES = (5, 25, 50, 75, 95)
BINS = 16
LEVELS_SHOWN = 24
_POINTS_PER_GROUP = 10
_FEW_LEVELS = 6
"""So many are listed in their own order; more by frequency, since not all are shown."""


class Figures(Record):
    """One column at one site, or at all.

    Attributes:
        values, missing: rows with and without a value.
        quantiles: by percentile, as in "p50".
        counts: rows in each bin or level; None for a level with too few rows to be published.
        others: rows of rare levels, and of those that are not listed.
        left_out: rows that the site does not use, by the reason, as in "broken".
    """

    values: int
    missing: int
    mean: float | None = None
    deviation: float | None = None
    quantiles: dict[str, float] = {}  # noqa: RUF012 (pydantic copies it)
    counts: tuple[int | None, ...] = ()
    others: int = 0
    left_out: dict[str, int] = {}  # noqa: RUF012

    @property
    def missing_share(self) -> float:
        """Of all rows."""
        return self.missing / max(self.values + self.missing, 1)


class ColumnReport(Record):
    """One column; dates are days since 1970.

    Attributes:
        edges: of the bins; the outer bins also hold what lies beyond them.
        levels: in place of `edges`, for a category or a number with few values.
        sites: by name; without those that lack the column, or have another kind in it.
        backbone: the name of the model that embeds it; such a column has only counts.
    """

    name: str
    kind: str
    edges: tuple[float, ...] = ()
    levels: tuple[str, ...] = ()
    overall: Figures
    sites: dict[str, Figures]
    backbone: str | None = None


def usual_kind(columns: Mapping[str, ColumnSummary]) -> str:
    """The kind that most values have."""
    kinds = sorted({column.kind for column in columns.values()})
    return max(kinds, key=lambda kind: sum(c.rows for c in columns.values() if c.kind == kind))


def column_report(columns: Mapping[str, ColumnSummary]) -> ColumnReport:
    """Merge the summaries of one column, given by site."""
    kind = usual_kind(columns)
    if kind == "category":
        return _categories({at: c for at, c in columns.items() if isinstance(c, CategorySummary)})
    if not issubclass(KINDS[kind].summary, NumberSummary):
        return _counts_only({at: c for at, c in columns.items() if c.kind == kind})
    numbers = {at: c for at, c in columns.items() if isinstance(c, NumberSummary)}
    # an empty column is read as numbers, whatever it is at other sites
    return _numbers({at: c for at, c in numbers.items() if c.kind == kind or not c.rows})


def _counts_only(columns: Mapping[str, ColumnSummary]) -> ColumnReport:
    first = next(iter(columns.values()))
    return ColumnReport(
        name=first.name,
        kind=first.kind,
        overall=_counts(columns.values()),
        sites={site: _counts([one]) for site, one in columns.items()},
        backbone=first.backbone.name if first.backbone else None,
    )


def _counts(columns: Collection[ColumnSummary]) -> Figures:
    left_out = Counter[str]()
    for column in columns:
        left_out.update(column.tallies)
    values = sum(column.rows for column in columns)
    return Figures(values=values, missing=sum(one.missing for one in columns), left_out=left_out)


def _categories(columns: Mapping[str, CategorySummary]) -> ColumnReport:
    merged = merge_categories(list(columns.values()))
    levels = list(merged.levels)[:LEVELS_SHOWN]
    if len(levels) <= _FEW_LEVELS:
        levels.sort(key=level_order)
    index = LevelIndex(list(merged.levels))
    return ColumnReport(
        name=merged.name,
        kind="category",
        levels=tuple(levels),
        overall=_level_figures(merged, index, levels),
        sites={site: _level_figures(column, index, levels) for site, column in columns.items()},
    )


def _level_figures(column: CategorySummary, index: LevelIndex, levels: Sequence[str]) -> Figures:
    rows = index.counts(column.levels.items())
    uncounted = None if column.others else 0
    counts = tuple(rows[place] or uncounted for place in index.places(levels))
    others = column.rows - sum(filter(None, counts))
    return Figures(values=column.rows, missing=column.missing, counts=counts, others=others)


def _numbers(columns: Mapping[str, NumberSummary]) -> ColumnReport:
    merged = merge_numbers(sorted(columns.values(), key=lambda column: -column.rows))
    codes = _codes(merged)
    points = {site: _points(column, codes) for site, column in columns.items()}
    everywhere = np.concatenate(list(points.values()))
    edges = np.empty(0)
    borders = (codes[:-1] + codes[1:]) / 2
    if merged.groups and not len(codes):
        low, high = merged.quantiles([0.005, 0.995])
        edges = np.linspace(low, high, BINS + 1)
        borders = edges[1:-1]
    return ColumnReport(
        name=merged.name,
        kind=merged.kind,
        edges=tuple(edges.tolist()),
        levels=tuple(f"{code:.10g}" for code in codes),
        overall=_number_figures(merged, everywhere, borders),
        sites={site: _number_figures(one, points[site], borders) for site, one in columns.items()},
    )


def _number_figures(column: NumberSummary, points: Floats, borders: Floats) -> Figures:
    """Figures with the quantiles and counts of `_points`; `borders` lie between the bins."""
    if not column.groups:
        return Figures(values=0, missing=column.missing)
    values, rows = points[points[:, 0].argsort()].T
    below = np.r_[0, rows.cumsum()]
    quantiles = values[np.searchsorted(below[1:], np.array(PERCENTILES) / 100 * below[-1])]
    ends = np.rint(np.r_[0, below[np.searchsorted(values, borders)], column.rows])
    return Figures(
        values=column.rows,
        missing=column.missing,
        mean=column.mean,
        deviation=column.deviation,
        quantiles={f"p{at}": float(one) for at, one in zip(PERCENTILES, quantiles, strict=True)},
        counts=tuple(map(int, np.diff(ends))),
    )


def _codes(column: NumberSummary) -> Floats:
    """The values of a column that has only a few, such as grades; none for any other column."""
    constant = [group for group in column.groups if group.is_constant]
    codes = np.unique([group.mean for group in constant])
    if isinstance(column, DateSummary) or not 0 < len(codes) <= BINS:
        return np.empty(0)
    # a group that is not constant may be a frequent value with a few rare ones
    others = {group.mean for group in column.groups if not group.is_constant}
    is_coded = 2 * sum(group.rows for group in constant) > column.rows and len(others) <= BINS // 2
    if not is_coded or (others and not np.array_equal(codes, codes.round())):
        return np.empty(0)
    return np.union1d(codes, np.round(sorted(others)))


def _points(column: NumberSummary, codes: Floats) -> Floats:
    """(n, 2) values and their rows that stand in for the column.

    A group is at the nearest code. Without codes it is spread evenly up to its borders with its
    neighbours, unless it is constant.
    """
    if not column.groups:
        return np.empty((0, 2))
    means, rows, is_constant = map(np.array, zip(*column.groups, strict=True))
    if len(codes):
        return np.column_stack([codes[np.abs(means[:, None] - codes).argmin(axis=1)], rows])
    gaps = np.diff(means) / 2 if len(means) > 1 else np.zeros(1)
    down = np.r_[gaps[0], gaps][: len(means)]
    up = np.r_[gaps, gaps[-1]][: len(means)]
    # beside a wide gap a group keeps to itself
    reach = np.where(is_constant, 0, 3 * np.minimum(down, up))
    low = means - np.minimum(down, reach)
    high = means + np.minimum(up, reach)
    places = (np.arange(_POINTS_PER_GROUP) + 0.5) / _POINTS_PER_GROUP
    values = low[:, None] + (high - low)[:, None] * places
    return np.column_stack([values.ravel(), np.repeat(rows / len(places), len(places))])
