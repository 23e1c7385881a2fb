"""Columns of numbers.

A summary is a list of groups of sorted values; merged, its mean and deviation stay exact (Chan,
Golub, LeVeque, The American Statistician 37(3), 1983).

The inputs are a flag for "missing", asinh of the z-score, and a ramp between each pair of knots
(Gorishniy, Rubachev, Babenko, "On Embeddings for Numerical Features in Tabular Deep Learning",
NeurIPS 2022, arXiv:2203.05556).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Annotated, Any, Literal, NamedTuple, Self

import numpy as np
from numpy.typing import ArrayLike, NDArray
from pydantic import Field, model_validator

from p2pfl.learning.numpy_learner import Floats
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.table import Dates, Numbers
from p2pfl.products.tables.kinds.protocol import (
    Change,
    ColumnEncoder,
    ColumnKind,
    ColumnSpec,
    ColumnSummary,
    Fitting,
    least_squares_map,
)
from p2pfl.support.records import CELL_ROWS, NUMBER_MAX, Count, Number

_GROUPS = 64
"""Groups of about equal size; frequent values can double their number."""
_GROUPS_IN_ALL = 16_384
"""A wide table gets fewer for each column, or its summary could not be published."""

_KNOTS_MIN = 3
_KNOTS_MAX = 33
_KNOTS_IN_ALL = 2048
_PRIVATE_KNOTS = 9
_DIGITS = 6
_RAMP_HEIGHT = 0.5
_PROBES = 512

_BEYOND_KNOTS_SHARE = 0.1
"""A spec is outdated if so many of one site's values lie beyond its knots."""
_FAR = 10
_FAR_SHARE = 0.01
"""No more of a column lies so many deviations from its mean (Chebyshev's inequality)."""

Deviation = Annotated[float, Field(ge=1e-100, le=1e101)]


class Group(NamedTuple):
    """Neighbouring values of a sorted column; `is_constant` if they are all equal."""

    mean: Number
    rows: Annotated[Count, Field(ge=1)]
    is_constant: bool


class NumberSummary(ColumnSummary):
    """A column of numbers.

    Attributes:
        groups: ascending; none if there are too few values.
        squares: the sum of squared deviations from the mean.
    """

    kind: Literal["number"] = "number"
    groups: Annotated[tuple[Group, ...], Field(max_length=3 * _GROUPS)] = ()
    squares: Annotated[float, Field(ge=0, le=1e250)] = 0.0

    @classmethod
    def of(cls, column: Numbers | Dates, columns: int = 1, people: People = EACH_ROW) -> Self:
        """See `ColumnSummary`."""
        missing = int(column.is_missing.sum())
        if not people.are_enough(~column.is_missing):
            return cls(name=column.name, missing=missing)
        values = np.sort(column.values)[: len(column.values) - missing]  # NaN sorts last
        np.clip(values, -NUMBER_MAX, NUMBER_MAX, out=values)
        ends = list(_group_ends(values, min(_GROUPS, _GROUPS_IN_ALL // columns)))
        if people.ids:
            ends = _joined(ends, np.argsort(column.values), people)
        return cls(
            name=column.name,
            missing=missing,
            groups=tuple(map(_group, np.split(values, ends[:-1]))),
            squares=float(values.var() * len(values)),
        )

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

    def scale(self) -> tuple[float, float]:
        """Mean and deviation, rounded to be read; a constant column is scaled by its size."""
        if not self.groups:
            return 0.0, 1.0
        deviation = self.deviation
        if deviation <= max(1e-13 * abs(self.mean), 1e-100):
            deviation = max(abs(self.mean), 1.0)
        deviation = _rounded(min(deviation, 1e100), _DIGITS)
        return _rounded(self.mean, _digits(self.mean, deviation)), deviation

    def commonest(self) -> tuple[str, int]:
        """See `ColumnSummary`."""
        counts = [(one.rows, f"{one.mean:.10g}") for one in self.groups if one.is_constant]
        rows, value = max(counts, default=(0, ""))
        return value, rows

    def changes(self, new: Numbers, limit: float, people: People) -> Iterator[Change]:
        """By the share below a value, as in the two-sample Kolmogorov-Smirnov test."""
        values = np.sort(new.values[~new.is_missing])
        if _distance(self, values) > limit:
            before, after = np.clip([self.mean, values.mean()], -NUMBER_MAX, NUMBER_MAX)
            yield Change("mean", before, after)

    @model_validator(mode="after")
    def _is_sorted(self) -> NumberSummary:
        means = [group.mean for group in self.groups]
        if means != sorted(means):
            raise ValueError("groups must ascend")
        return self


class NumberSpec(ColumnSpec):
    """A column of numbers; `range = [low, high]` may stand for mean, deviation and knots.

    Attributes:
        knots: ascending values at which the column's effect can bend.
    """

    kind: Literal["number"] = "number"
    mean: Number
    deviation: Deviation
    knots: Annotated[tuple[Number, ...], Field(max_length=_KNOTS_MAX)] = ()
    optional: bool = False

    @classmethod
    def fit(cls, summaries: Sequence[NumberSummary], fitting: Fitting) -> Self:
        """See `ColumnSpec`."""
        merged = merge_numbers(summaries)
        mean, deviation = merged.scale()
        share = _KNOTS_IN_ALL // (fitting.kinds[Numbers.kind] + fitting.kinds[Dates.kind])
        knots = _knots(merged, min(max(share, _KNOTS_MIN), _KNOTS_MAX), _digits(mean, deviation))
        return cls(name=merged.name, mean=mean, deviation=deviation, knots=knots)

    @property
    def size(self) -> int:
        """Its knots."""
        return len(self.knots)

    def for_privacy(self) -> Self:
        """With few knots."""
        if len(self.knots) <= _PRIVATE_KNOTS:
            return self
        kept = np.linspace(0, len(self.knots) - 1, _PRIVATE_KNOTS).round().astype(int)
        return self.model_copy(update={"knots": tuple(self.knots[at] for at in kept)})

    def as_version_1(self) -> Self:
        """Itself."""
        return self

    @property
    def width(self) -> int:
        """The flag, the z-score and the ramps."""
        return 2 + max(len(self.knots) - 1, 0)

    @property
    def sparse_group(self) -> slice | None:
        """The ramps, so that an effect bends only where the data insist."""
        return slice(2, 1 + len(self.knots)) if len(self.knots) > 1 else None

    def encoder(self, column: Numbers | Dates) -> ColumnEncoder:
        """See `ColumnSpec`."""
        return NumberEncoder(self, column.values)

    def empty(self, rows: int) -> Numbers:
        """See `ColumnSpec`."""
        return Numbers(self.name, np.broadcast_to(np.nan, rows))

    def input_map(self, old: Self) -> NDArray[np.float64]:
        """Fitted to values between all knots, in the tails, and missing."""
        tails = old.mean + old.deviation * np.array([-3.0, 3.0])
        knots = np.unique(np.r_[old.knots, self.knots, tails])
        values = np.interp(np.linspace(0, len(knots) - 1, _PROBES), np.arange(len(knots)), knots)
        probes = Numbers(old.name, np.r_[values, np.tile(old.knots, 4), np.nan])
        return least_squares_map(old, self, probes)

    def serves_better(self, old: Self, summary: NumberSummary) -> bool:
        """Whether its knots reach many more of the values."""
        return (old._beyond(summary) - self._beyond(summary)) / summary.rows > _BEYOND_KNOTS_SHARE

    @property
    def typical_size(self) -> float:
        """Of its knots."""
        sizes = [abs(knot) for knot in self.knots if knot]
        return float(np.median(sizes)) if sizes else abs(self.mean)

    def caution(self, column: Numbers | Dates, row_numbers: NDArray[np.int64]) -> str:
        """Of values far from the mean."""
        far = np.flatnonzero(np.abs(column.values - self.mean) > _FAR * self.deviation)
        if len(far) <= _FAR_SHARE * len(row_numbers):
            return ""
        return (
            f"'{self.name}' lies far from its values in training in {len(far):,} of "
            f"{len(row_numbers):,} rows, such as row {row_numbers[far[0]]}; is it in another unit?"
        )

    @property
    def bins(self) -> int:
        """One around each knot."""
        return len(self._points()) + 1

    def binned(self, column: Numbers | Dates) -> NDArray[np.intp]:
        """See `ColumnSpec`."""
        points = self._points()
        nearest = np.searchsorted((points[:-1] + points[1:]) / 2, column.values)
        return np.where(column.is_missing, len(points), nearest)

    def summary_of(self, counts: Sequence[int]) -> NumberSummary:
        """A group for each bin."""
        points = self._points().tolist()
        is_coded = len(points) < _PRIVATE_KNOTS
        groups = tuple(
            Group(at, n, is_coded) for at, n in zip(points, counts[:-1], strict=True) if n
        )
        column = NumberSummary(name=self.name, missing=counts[-1], groups=groups)
        mean = column.mean
        squares = math.fsum(group.rows * (group.mean - mean) ** 2 for group in groups)
        return column.model_copy(update={"squares": squares})

    def _points(self) -> NDArray[np.float64]:
        """The values to the nearest of which a number is counted."""
        if len(self.knots) > 1:
            return np.array(self.knots)
        return self.mean + self.deviation * np.linspace(-2, 2, _PRIVATE_KNOTS)

    def _beyond(self, summary: NumberSummary) -> int:
        """The rows with a value beyond the knots."""
        if not self.knots:
            return summary.rows
        margin = 1e-3 * self.deviation  # knots are rounded
        low = self.knots[0] - margin
        high = self.knots[-1] + margin
        return sum(group.rows for group in summary.groups if not low <= group.mean <= high)

    @model_validator(mode="before")
    @classmethod
    def _from_range(cls, values: Any) -> Any:
        if not isinstance(values, Mapping) or "range" not in values:
            return values
        knots = np.linspace(*_ends(values["range"]), _PRIVATE_KNOTS).tolist()
        return without_range(values) | {"knots": knots}

    @model_validator(mode="after")
    def _ascends(self) -> NumberSpec:
        if any(low >= high for low, high in pairwise(self.knots)):
            raise ValueError(f"the knots of '{self.name}' must ascend")
        return self


class NumberEncoder:
    """Encodes a column of numbers; a missing value is encoded like the mean."""

    def __init__(self, spec: NumberSpec, values: NDArray[np.float64]) -> None:
        self._spec = spec
        self._values = values
        self._places = np.arange(max(len(spec.knots) - 1, 0), dtype=np.float32)
        self._at_mean = self._ramps(np.array([spec.mean]))

    def fill(self, out: Floats, rows: NDArray[np.intp]) -> None:
        """Write the inputs of (n,) rows into (n, width) zeros."""
        spec = self._spec
        values = self._values[rows].clip(-NUMBER_MAX, NUMBER_MAX)
        is_missing = np.isnan(values)
        values[is_missing] = spec.mean
        out[:, 0] = is_missing
        out[:, 1] = np.arcsinh((values - spec.mean) / spec.deviation)
        end = 2 + len(self._places)
        np.subtract(self._ramps(values), self._at_mean, out=out[:, 2:end])

    def _ramps(self, values: NDArray[np.float64]) -> Floats:
        knots = self._spec.knots or (0.0,)
        place = np.interp(values, knots, np.arange(len(knots))).astype(np.float32)
        ramps: Floats = place[:, None] - self._places
        np.clip(ramps, 0, 1, out=ramps)
        ramps *= _RAMP_HEIGHT
        return ramps


KIND = ColumnKind(
    plural="numbers",
    convert=lambda column, converter: converter.numbers(column),
    summary=NumberSummary,
    spec=NumberSpec,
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


def without_range(values: Mapping[str, Any]) -> dict[str, Any]:
    """Replace `range` by a mean in its middle, two deviations from either end."""
    if both := {"mean", "deviation", "knots"}.intersection(values):
        raise ValueError(f"range replaces {', '.join(sorted(both))}; give one or the other")
    low, high = _ends(values["range"])
    others = {key: value for key, value in values.items() if key != "range"}
    return others | {"mean": (low + high) / 2, "deviation": (high - low) / 4}


def _ends(given: Any) -> tuple[float, float]:
    match given:
        case [int() | float() as low, int() | float() as high] if -1e100 < low < high < 1e100:
            return low, high
    raise ValueError("range must be [low, high], as in [18, 90]")


def _group_ends(values: NDArray[np.float64], count: int) -> Iterator[int]:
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
        yield end
        start = end


def _joined(ends: Sequence[int], order: NDArray[np.intp], people: People) -> list[int]:
    """The ends that remain when neighbouring groups of sorted rows join until they have enough."""
    kept = [0]
    for end in ends:
        if people.are_enough(order[kept[-1] : end]):
            kept.append(end)
    return [*kept[1:-1], ends[-1]]


def _group(values: NDArray[np.float64]) -> Group:
    # the clip undoes rounding, which could put neighbouring means out of order
    mean = float(np.clip(values.mean(), values[0], values[-1]))
    return Group(mean, len(values), bool(values[0] == values[-1]))


def _knots(column: NumberSummary, most: int, digits: int) -> tuple[float, ...]:
    """Quantiles of the groups, among which a frequent value counts once."""
    rows = Counter[float]()
    for group in column.groups:
        rows[_rounded(group.mean, digits)] += group.rows
    if len(rows) <= most:
        return tuple(rows)
    weights = np.array(list(rows.values()), float)
    for _ in range(8):
        weights = np.minimum(weights, weights.sum() / (most - 1))
    at = np.searchsorted(weights.cumsum() / weights.sum(), np.linspace(0, 1 - 1e-9, most))
    return tuple(np.unique(np.array(list(rows))[at]).tolist())


def _digits(mean: float, deviation: float) -> int:
    """Significant digits that tell values apart, even where they lie far from zero."""
    return _DIGITS + int(math.log10(max(abs(mean) / deviation, 1)))


def _rounded(value: float, digits: int) -> float:
    return float(f"{value:.{digits}g}")


def _distance(old: NumberSummary, values: NDArray[np.float64]) -> float:
    """How far the share of sorted values below a group's mean is from what the groups allow."""
    means, rows, is_constant = map(np.array, zip(*old.groups, strict=True))
    ends = rows.cumsum() / old.rows
    starts = ends - rows / old.rows
    below = np.searchsorted(values, means, "left") / len(values)
    up_to = np.searchsorted(values, means, "right") / len(values)
    exact = np.maximum(np.abs(below - starts), np.abs(up_to - ends))
    at_least = np.maximum(starts - up_to, below - ends)
    return float(np.where(is_constant, exact, at_least).max())
