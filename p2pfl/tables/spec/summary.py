"""What a site publishes about its table; it serves preprocessing, statistics and quality checks.

A numeric column is a list of groups of sorted values, a categorical one a list of counts. Every
group and count covers at least `CELL_ROWS` rows. That hides single rows from a glance, but it is
no privacy guarantee. Summaries of several sites merge; mean and deviation stay exact.

Merging of variances: Chan, Golub, LeVeque, The American Statistician 37(3), 1983.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Annotated, Literal, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray
from pydantic import Field, model_validator

from p2pfl.tables.columns.limits import CLASSES_MAX, COLUMNS_MAX
from p2pfl.tables.columns.schema import NUMBER_MAX, Count, Number, Record, Text
from p2pfl.tables.columns.table import Categories, Column, Table, level_key, name_key

CELL_ROWS = 10
LEVELS_MAX = 256
"""The most frequent levels of a column that are published."""

_GROUPS = 64
"""Groups of about equal size; frequent values can double their number."""
_GROUPS_IN_ALL = 16_384
"""A wide table gets fewer for each column, or its summary could not be published."""


class Group(NamedTuple):
    """Neighbouring values of a sorted column; `is_constant` if they are all equal."""

    mean: Number
    rows: Annotated[Count, Field(ge=1)]
    is_constant: bool


class NumberSummary(Record):
    """A column of numbers, or of dates as days since 1970.

    Attributes:
        missing: rows without a value.
        groups: ascending; none if there are too few values.
        squares: the sum of squared deviations from the mean.
    """

    kind: Literal["number", "date"]
    name: Text
    missing: Count = 0
    groups: Annotated[tuple[Group, ...], Field(max_length=3 * _GROUPS)] = ()
    squares: Annotated[float, Field(ge=0, le=1e250)] = 0.0

    @property
    def rows(self) -> int:
        """The number of values that the groups cover."""
        return sum(group.rows for group in self.groups)

    @property
    def mean(self) -> float:
        """NaN without groups."""
        total = math.fsum(group.mean * group.rows for group in self.groups)
        return total / self.rows if self.groups else math.nan

    @property
    def deviation(self) -> float:
        """The standard deviation; NaN without groups."""
        return math.sqrt(self.squares / self.rows) if self.groups else math.nan

    def quantiles(self, shares: ArrayLike) -> NDArray[np.float64]:
        """The mean of the group in which each share, from 0 to 1, falls; NaN without groups."""
        if not self.groups:
            return np.full(np.shape(shares), math.nan)
        means = np.array([group.mean for group in self.groups])
        ends = np.cumsum([group.rows for group in self.groups])
        return np.asarray(means[np.searchsorted(ends, np.asarray(shares) * ends[-1])])

    @model_validator(mode="after")
    def _is_sorted(self) -> NumberSummary:
        means = [group.mean for group in self.groups]
        if means != sorted(means):
            raise ValueError("groups must ascend")
        return self


class CategorySummary(Record):
    """A categorical column.

    Attributes:
        missing: rows without a value.
        levels: rows by level. A label names all its classes, the rare ones with 0.
        others: rows that `levels` does not count.
    """

    kind: Literal["category"] = "category"
    name: Text
    missing: Count = 0
    levels: Annotated[dict[Text, Count], Field(max_length=CLASSES_MAX)] = Field({})
    others: Count = 0

    @property
    def rows(self) -> int:
        """The number of values."""
        return sum(self.levels.values()) + self.others


ColumnSummary: TypeAlias = Annotated[NumberSummary | CategorySummary, Field(discriminator="kind")]


class Summary(Record):
    """One site's table.

    Attributes:
        site: the name of its node.
        left_out: names of the columns that it does not learn from.
        negative: the values of its label that it counts as the class `negative`.
        is_withheld: the site publishes names only.
    """

    version: Literal[1] = 1
    site: Text = ""
    rows: Annotated[Count, Field(ge=1)]
    label: ColumnSummary
    columns: Annotated[tuple[ColumnSummary, ...], Field(max_length=COLUMNS_MAX)]
    left_out: Annotated[tuple[Text, ...], Field(max_length=COLUMNS_MAX)] = ()
    negative: Annotated[tuple[Text, ...], Field(max_length=CLASSES_MAX)] = ()
    is_withheld: bool = False

    @property
    def features(self) -> dict[str, ColumnSummary]:
        """The columns by `name_key`."""
        return {name_key(column.name): column for column in self.columns}

    def withheld(self) -> Summary:
        """The same with only the row count and the names of columns and classes."""
        label = _name_only(self.label)
        if isinstance(self.label, CategorySummary):
            label = CategorySummary(name=label.name, levels=dict.fromkeys(self.label.levels, 0))
        columns = tuple(map(_name_only, self.columns))
        return self.model_copy(update={"label": label, "columns": columns, "is_withheld": True})

    @model_validator(mode="after")
    def _adds_up(self) -> Summary:
        columns = (self.label, *self.columns)
        if len({name_key(column.name) for column in columns}) < len(columns):
            raise ValueError("two columns have the same name")
        if any(column.rows + column.missing > self.rows for column in columns):
            raise ValueError("a column has more rows than the table")
        return self


def summarize(table: Table, site: str = "", negative: Sequence[str] = ()) -> Summary:
    """Summarize a table that has a label.

    Raises:
        pydantic.ValidationError: it is beyond the bounds of a summary.
    """
    assert table.label is not None
    label = summarize_column(table.label)
    if isinstance(table.label, Categories) and isinstance(label, CategorySummary):
        classes = zip(table.label.levels, table.label.counts.tolist(), strict=True)
        levels = {name: rows if rows >= CELL_ROWS else 0 for name, rows in classes}
        others = table.rows - sum(levels.values())
        label = CategorySummary(name=label.name, levels=levels, others=others)
    return Summary(
        site=site,
        rows=table.rows,
        label=label,
        columns=summarize_columns(table.features.values()),
        left_out=tuple(table.left_out)[:COLUMNS_MAX],
        negative=tuple(negative),
    )


def summarize_columns(columns: Collection[Column]) -> tuple[ColumnSummary, ...]:
    """Summarize the features of a table."""
    groups = min(_GROUPS, _GROUPS_IN_ALL // max(len(columns), 1))
    return tuple(summarize_column(column, groups) for column in columns)


def summarize_column(column: Column, groups: int = _GROUPS) -> ColumnSummary:
    """Summarize one column; a numeric one in about so many groups."""
    missing = int(column.is_missing.sum())
    if isinstance(column, Categories):
        counts = column.counts
        frequent = np.argsort(-counts, kind="stable")[:LEVELS_MAX]
        levels = {column.levels[at]: int(counts[at]) for at in frequent if counts[at] >= CELL_ROWS}
        others = int(counts.sum()) - sum(levels.values())
        return CategorySummary(name=column.name, missing=missing, levels=levels, others=others)
    values = np.sort(column.values)[: len(column.values) - missing]  # NaN sorts last
    if len(values) < CELL_ROWS:
        return NumberSummary(kind=column.kind, name=column.name, missing=missing)
    np.clip(values, -NUMBER_MAX, NUMBER_MAX, out=values)
    return NumberSummary(
        kind=column.kind,
        name=column.name,
        missing=missing,
        groups=tuple(_groups(values, groups)),
        squares=float(values.var() * len(values)),
    )


def merge_numbers(columns: Sequence[NumberSummary]) -> NumberSummary:
    """The summary of one numeric column over several sites; it keeps all their groups."""
    filled = [column for column in columns if column.groups]
    merged = columns[0].model_copy(
        update={
            "missing": sum(column.missing for column in columns),
            "groups": tuple(sorted(group for column in filled for group in column.groups)),
        }
    )
    mean = merged.mean
    squares = math.fsum(one.squares + one.rows * (one.mean - mean) ** 2 for one in filled)
    return merged.model_copy(update={"squares": squares})


def merge_categories(columns: Sequence[CategorySummary]) -> CategorySummary:
    """The summary of one categorical column over several sites, most frequent level first."""
    spellings: dict[str, str] = {}
    rows = Counter[str]()
    for column in columns:
        for level, count in column.levels.items():
            rows[spellings.setdefault(level_key(level), level)] += count
    return columns[0].model_copy(
        update={
            "missing": sum(column.missing for column in columns),
            "levels": dict(rows.most_common()),
            "others": sum(column.others for column in columns),
        }
    )


def _groups(values: NDArray[np.float64], count: int) -> Iterator[Group]:
    """Cut sorted values into groups; equal values stay together, a frequent one stands alone."""
    ties = np.diff(np.flatnonzero(np.r_[True, values[1:] != values[:-1], True]))
    size = max(CELL_ROWS, math.ceil(np.minimum(ties, len(values) / count).sum() / count))
    start = 0
    while start < len(values):
        last = values[min(start + size, len(values)) - 1]
        tie_start = int(np.searchsorted(values, last, "left"))
        end = int(np.searchsorted(values, last, "right"))
        if end - tie_start >= size and tie_start - start >= CELL_ROWS:
            end = tie_start
        if len(values) - end < CELL_ROWS:
            end = len(values)
        elif values[start] != values[end - 1]:
            # a few values before a frequent one would hide it, as they would 999 for "missing"
            ahead = values[end + CELL_ROWS - 1]
            ahead_start = int(np.searchsorted(values, ahead, "left"))
            if np.searchsorted(values, ahead, "right") - ahead_start >= size:
                end = ahead_start
        group = values[start:end]
        # the clip undoes rounding, which could put neighbouring means out of order
        mean = float(np.clip(group.mean(), group[0], group[-1]))
        yield Group(mean, len(group), bool(group[0] == group[-1]))
        start = end


def _name_only(column: ColumnSummary) -> ColumnSummary:
    if isinstance(column, CategorySummary):
        return CategorySummary(name=column.name)
    return NumberSummary(kind=column.kind, name=column.name)
