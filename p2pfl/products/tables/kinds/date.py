"""Columns of dates: numbers of days since 1970, with inputs for month, weekday and hour.

Where many rows share a day, each day also has a bucket: a storm delays all flights of its day.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from datetime import date
from typing import Any, ClassVar, Literal, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import model_validator

from p2pfl.learning.numpy_learner import Floats
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.table import Dates, Numbers
from p2pfl.products.tables.kinds.number import (
    NumberEncoder,
    NumberSpec,
    NumberSummary,
    merge_numbers,
)
from p2pfl.products.tables.kinds.protocol import Buckets, Change, ColumnEncoder, ColumnKind, Fitting
from p2pfl.support.records import Extended

_MONTHS = 12
_WEEKDAYS = 7
_HOURS = 24
_CALENDAR = _MONTHS + _WEEKDAYS + _HOURS
_ROWS_PER_DAY_MIN = 10
_DAYS_MIN = 32
_RANGE_FORM = 'range must be [first, last], as in ["2015-01-01", "2024-12-31"]'


def _days(end: object) -> float:
    """Return an end of a range, which is a date, an ISO text or a number, as days since 1970."""
    if isinstance(end, int | float):
        return end
    try:
        day = end if isinstance(end, date) else date.fromisoformat(str(end))
    except ValueError:
        raise ValueError(_RANGE_FORM) from None
    return day.toordinal() - date(1970, 1, 1).toordinal()


class DateSummary(NumberSummary):
    """A column of dates."""

    kind: Literal["date"] = "date"  # type: ignore[assignment]

    def changes(self, new: Numbers, limit: float, people: People) -> Iterator[Change]:
        """None: dates always move on."""
        return iter(())


class DateSpec(NumberSpec, Extended):
    """A column of dates.

    Attributes:
        buckets: one for each of so many days around the mean, but the first is for all other days.
    """

    added: ClassVar = ("buckets",)
    kind: Literal["date"] = "date"  # type: ignore[assignment]
    buckets: Buckets = 0

    @model_validator(mode="before")
    @classmethod
    def _from_dates(cls, values: Any) -> Any:
        """Let the ends of `range` be dates. This runs before `NumberSpec` reads the range."""
        ends = values.get("range") if isinstance(values, Mapping) else None
        if not isinstance(ends, list | tuple):
            return values
        days = [_days(end) for end in ends]
        if len(days) != 2 or not days[0] < days[1]:
            raise ValueError(_RANGE_FORM)
        return {**values, "range": days}

    @classmethod
    def fit(cls, summaries: Sequence[NumberSummary], fitting: Fitting) -> Self:
        """With buckets that reach well beyond the known days, since rows are added."""
        spec = super().fit(summaries, fitting)
        merged = merge_numbers(summaries)
        # a quantity loses by them where days have no effect of their own
        if not (merged.groups and fitting.has_classes):
            return spec
        first, last = merged.quantiles([0.05, 0.95])
        if merged.rows < _ROWS_PER_DAY_MIN * max(last - first, _DAYS_MIN):
            return spec
        wanted = 2 ** math.ceil(math.log2(2 * max(last - first, _DAYS_MIN)))
        return spec.model_copy(update={"buckets": min(wanted, fitting.buckets)})

    def for_privacy(self) -> Self:
        """With few knots, and no buckets."""
        return super().for_privacy().without_added()

    def as_version_1(self) -> Self:
        """Without buckets."""
        return self.without_added()

    @property
    def width(self) -> int:
        """Those of a number, and the calendar."""
        return super().width + _CALENDAR

    def encoder(self, column: Numbers | Dates) -> ColumnEncoder:
        """See `ColumnSpec`."""
        return DateEncoder(self, column.values)

    @property
    def bucket_count(self) -> int:
        """See `ColumnSpec`."""
        return self.buckets

    def bucket_of(self, column: Dates) -> NDArray[np.int32]:
        """See `ColumnSpec`."""
        places = np.floor(column.values) - self._day_zero()
        return np.where((places > 0) & (places < self.buckets), places, 0).astype(np.int32)

    def carried_buckets(self, old: Self, weights: NDArray[np.float64]) -> NDArray[np.float64]:
        """Each day keeps its weights."""
        days = np.r_[np.nan, self._day_zero() + np.arange(1, self.buckets)]
        return weights[old.bucket_of(Dates(self.name, days))]

    def _day_zero(self) -> float:
        return float(math.floor(self.mean) - self.buckets // 2)

    def summary_of(self, counts: Sequence[int]) -> DateSummary:
        """A group for each bin."""
        return DateSummary(**super().summary_of(counts).model_dump(exclude={"kind"}))


class DateEncoder:
    """Encodes days as a number, and then their month, weekday and hour, each one-hot."""

    def __init__(self, spec: DateSpec, days: NDArray[np.float64]) -> None:
        self._number = NumberEncoder(spec, days)
        self._days = days

    def fill(self, out: Floats, rows: NDArray[np.intp]) -> None:
        """Write the inputs of (n,) rows into (n, width) zeros."""
        self._number.fill(out, rows)
        days = self._days[rows]
        known = np.flatnonzero(~np.isnan(days))
        out[known[:, None], _calendar(days[known]) - _CALENDAR] = 1


KIND = ColumnKind(
    plural="dates",
    convert=lambda column, converter: converter.dates(column),
    summary=DateSummary,
    spec=DateSpec,
)


def _calendar(days: NDArray[np.float64]) -> NDArray[np.int64]:
    """(n,) days since 1970 -> (n, 3) the places of month, weekday and hour."""
    hours = np.floor(days * 24 + 1e-6).astype(np.int64)
    months = hours.astype("datetime64[h]").astype("datetime64[M]").astype(np.int64) % _MONTHS
    weekdays = _MONTHS + hours // 24 % _WEEKDAYS
    return np.stack([months, weekdays, _MONTHS + _WEEKDAYS + hours % _HOURS], axis=1)
