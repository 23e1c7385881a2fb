"""The figures of one column at every site and overall, with histograms on common bins.

Means and deviations of exact summaries are exact. Quantiles and histograms are estimates: a summary
has only the mean and size of each group of neighbouring values.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.fitting import number_of
from p2pfl.tables.schema import Record
from p2pfl.tables.summary import (
    CategorySummary,
    ColumnSummary,
    NumberSummary,
    merge_categories,
    merge_numbers,
)
from p2pfl.tables.table import level_key

PERCENTILES = (5, 25, 50, 75, 95)
BINS = 16
LEVELS_SHOWN = 24
_FEW_LEVELS = 6
"""So many are listed in their own order; more by frequency, since not all are shown."""


class Figures(Record):
    """One column at one site, or at all.

    Attributes:
        values, missing: rows with and without a value.
        quantiles: by percentile, as in "p50".
        counts: rows in each bin or level; None for a level with too few rows to be published.
        others: rows of rare levels, and of those that are not listed.
    """

    values: int
    missing: int
    mean: float | None = None
    deviation: float | None = None
    quantiles: dict[str, float] = {}  # noqa: RUF012 (pydantic copies it)
    counts: tuple[int | None, ...] = ()
    others: int = 0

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
    """

    name: str
    kind: Literal["number", "date", "category"]
    edges: tuple[float, ...] = ()
    levels: tuple[str, ...] = ()
    overall: Figures
    sites: dict[str, Figures]


def usual_kind(columns: Mapping[str, ColumnSummary]) -> str:
    """The kind that most values have."""
    kinds = sorted({column.kind for column in columns.values()})
    return max(kinds, key=lambda kind: sum(c.rows for c in columns.values() if c.kind == kind))


def column_report(columns: Mapping[str, ColumnSummary]) -> ColumnReport:
    """Merge the summaries of one column, given by site."""
    kind = usual_kind(columns)
    if kind == "category":
        return _categories({at: c for at, c in columns.items() if isinstance(c, CategorySummary)})
    numbers = {at: c for at, c in columns.items() if isinstance(c, NumberSummary)}
    # an empty column is read as numbers, whatever it is at other sites
    return _numbers({at: c for at, c in numbers.items() if c.kind == kind or not c.rows})


def _categories(columns: Mapping[str, CategorySummary]) -> ColumnReport:
    merged = merge_categories(list(columns.values()))
    levels = list(merged.levels)[:LEVELS_SHOWN]
    if len(levels) <= _FEW_LEVELS:
        levels.sort(key=lambda level: (number_of(level), level_key(level)))
    return ColumnReport(
        name=merged.name,
        kind="category",
        levels=tuple(levels),
        overall=_level_figures(merged, levels),
        sites={site: _level_figures(column, levels) for site, column in columns.items()},
    )


def _level_figures(column: CategorySummary, levels: Sequence[str]) -> Figures:
    rows = {level_key(level): count for level, count in column.levels.items()}
    uncounted = None if column.others else 0
    counts = tuple(rows.get(level_key(level)) or uncounted for level in levels)
    others = column.rows - sum(filter(None, counts))
    return Figures(values=column.rows, missing=column.missing, counts=counts, others=others)


def _numbers(columns: Mapping[str, NumberSummary]) -> ColumnReport:
    merged = merge_numbers(sorted(columns.values(), key=lambda column: -column.rows))
    codes = _codes(merged)
    edges = np.empty(0)
    if len(codes):
        counts = {site: _code_counts(column, codes) for site, column in columns.items()}
    elif merged.groups:
        low, high = merged.quantiles([0.005, 0.995])
        edges = np.linspace(low, high, BINS + 1)
        counts = {site: _bin_counts(column, edges) for site, column in columns.items()}
    else:
        counts = dict.fromkeys(columns, np.empty(0, np.int64))
    return ColumnReport(
        name=merged.name,
        kind=merged.kind,
        edges=tuple(edges.tolist()),
        levels=tuple(f"{code:.10g}" for code in codes),
        overall=_number_figures(merged, np.sum(list(counts.values()), axis=0), codes),
        sites={site: _number_figures(one, counts[site], codes) for site, one in columns.items()},
    )


def _number_figures(
    column: NumberSummary, counts: NDArray[np.int64], codes: NDArray[np.float64]
) -> Figures:
    if not column.groups:
        return Figures(values=0, missing=column.missing)
    quantiles = column.quantiles(np.array(PERCENTILES) / 100)
    if len(codes):
        quantiles = codes[np.abs(quantiles[:, None] - codes).argmin(axis=1)]
    return Figures(
        values=column.rows,
        missing=column.missing,
        mean=column.mean,
        deviation=column.deviation,
        quantiles={
            f"p{at}": float(value) for at, value in zip(PERCENTILES, quantiles, strict=True)
        },
        counts=tuple(counts.tolist()),
    )


def _codes(column: NumberSummary) -> NDArray[np.float64]:
    """The values of a column that has only a few, such as grades; none for any other column."""
    constant = [group for group in column.groups if group.is_constant]
    codes = np.unique([group.mean for group in constant])
    if column.kind == "date" or not 0 < len(codes) <= BINS:
        return np.empty(0)
    # a group that is not constant may be a frequent value with a few rare ones
    others = {group.mean for group in column.groups if not group.is_constant}
    is_coded = 2 * sum(group.rows for group in constant) > column.rows and len(others) <= BINS // 2
    if not is_coded or (others and not np.array_equal(codes, codes.round())):
        return np.empty(0)
    return np.union1d(codes, np.round(sorted(others)))


def _code_counts(column: NumberSummary, codes: NDArray[np.float64]) -> NDArray[np.int64]:
    counts = np.zeros(len(codes), np.int64)
    for group in column.groups:
        counts[np.abs(codes - group.mean).argmin()] += group.rows
    return counts


def _bin_counts(column: NumberSummary, edges: NDArray[np.float64]) -> NDArray[np.int64]:
    """Spread each group evenly up to halfway to its neighbours; a constant one is a point."""
    if not column.groups:
        return np.zeros(BINS, np.int64)
    means, rows, is_constant = map(np.array, zip(*column.groups, strict=True))
    gaps = np.diff(means) / 2 if len(means) > 1 else np.zeros(1)
    down = np.r_[gaps[0], gaps][: len(means)]
    up = np.r_[gaps, gaps[-1]][: len(means)]
    # beside a wide gap a group keeps to itself
    reach = np.where(is_constant, 0, 3 * np.minimum(down, up))
    low = means - np.minimum(down, reach)
    width = means + np.minimum(up, reach) - low
    inner = edges[1:-1, None]
    shares = np.divide(inner - low, width, out=1.0 * (inner > low), where=width > 0).clip(0, 1)
    return np.asarray(np.diff(np.rint(np.r_[0, shares @ rows, column.rows])), np.int64)
