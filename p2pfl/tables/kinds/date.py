"""Columns of dates: numbers of days since 1970, with inputs for month, weekday and hour."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.numpy_learner import Floats
from p2pfl.tables.columns.table import Dates, Numbers
from p2pfl.tables.kinds.number import NumberEncoder, NumberSpec, NumberSummary
from p2pfl.tables.kinds.protocol import Change, ColumnEncoder, ColumnKind

_MONTHS = 12
_WEEKDAYS = 7
_HOURS = 24
_CALENDAR = _MONTHS + _WEEKDAYS + _HOURS


class DateSummary(NumberSummary):
    """A column of dates."""

    kind: Literal["date"] = "date"  # type: ignore[assignment]

    def changes(self, new: Numbers, limit: float) -> Iterator[Change]:
        """None: dates always move on."""
        return iter(())


class DateSpec(NumberSpec):
    """A column of dates."""

    kind: Literal["date"] = "date"  # type: ignore[assignment]

    @property
    def width(self) -> int:
        """Those of a number, and the calendar."""
        return super().width + _CALENDAR

    def encoder(self, column: Numbers | Dates) -> ColumnEncoder:
        """See `ColumnSpec`."""
        return DateEncoder(self, column.values)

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
