"""The ONNX operators that encode a column as its class in `tables/kinds` does.

Every column is an input of shape (n,). A number is a double, and NaN is missing. A category is a
text. A date is a text in ISO 8601, and the empty text is missing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from onnx import TensorProto

from p2pfl.products.tables.columns.table import MISSING, Categories, Dates
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.kinds.date import DateSpec
from p2pfl.products.tables.kinds.number import NumberEncoder, NumberSpec
from p2pfl.products.tables.onnx.graph import Graph, Value

_ISO_DATE = r"\d{4}-(0[1-9]|1[0-2])-(0[1-9]|[12]\d|3[01])"
_ISO_TIME = r"([01]\d|2[0-3]):[0-5]\d(:[0-5]\d(\.\d+)?)?"
_ISO_ZONE = r"Z|[-+]([01]\d|2[0-3])(:?[0-5]\d)?"
_DAY_MINUTES = 1440
_CALENDAR = (12, 7, 24)
"""The numbers of inputs for the month, the weekday and the hour."""
_DAYS_OF_1970 = 719_468
"""Counted from 1 March of the year 0."""


class Encoded(NamedTuple):
    """The tensors that a column gives to the model.

    Attributes:
        inputs: (n, width) float32.
        bucket: (n,) int64, if the column has buckets; their number stands for none of them.
        is_unknown: (n,) whether a category has a value that the file does not list.
    """

    inputs: Value
    bucket: Value | None = None
    is_unknown: Value | None = None


def number(graph: Graph, spec: NumberSpec, codes: Sequence[float]) -> Encoded:
    """Encode a column of numbers, in which the `codes` mean that there is no value."""
    values = Value(spec.name)
    for code in codes:
        values = graph("Where", graph("Equal", values, code), np.nan, values)
    return Encoded(_scaled(graph, spec, values))


def category(graph: Graph, spec: CategorySpec, spellings: Mapping[str, str | None]) -> Encoded:
    """Encode a categorical column by a look-up table, which its own encoder fills.

    Args:
        spellings: the texts to list, each with the level that is read from it, or None if it is
            missing. ONNX cannot hash a text, so any other text has no effect.
    """
    levels = tuple(dict.fromkeys(filter(None, spellings.values())))
    missing, unknown = len(levels), len(levels) + 1
    column = Categories(spec.name, levels, np.r_[:missing, MISSING].astype(np.int32))
    table = np.zeros((unknown + 1, spec.width), np.float32)
    spec.encoder(column).fill(table[:unknown], np.arange(unknown))
    # thousands of levels share the few hundred patterns of the hashed inputs
    patterns, pattern_of = np.unique(table, axis=0, return_inverse=True)
    places = {level: at for at, level in enumerate(levels)}
    code = graph(
        "LabelEncoder",
        spec.name,
        keys_strings=list(spellings),
        values_int64s=[missing if one is None else places[one] for one in spellings.values()],
        default_int64=unknown,
    )
    bucket = None
    if spec.buckets:
        bucket = graph("Gather", np.r_[spec.bucket_of(column), spec.buckets], code)
    inputs = graph("Gather", patterns, graph("Gather", pattern_of.ravel(), code))
    return Encoded(inputs, bucket, graph("Equal", code, unknown))


def date(graph: Graph, spec: DateSpec) -> Encoded:
    """Encode a column of dates; a text that is no date is an error, as in `predict`."""
    is_missing = graph("Equal", spec.name, graph.text(""))
    text = graph("Where", is_missing, graph.text("1970-01-01"), spec.name)
    complaint = f"{spec.name} must be a date such as 2024-03-31 or 2024-03-31 14:05, or empty"
    is_iso = graph("RegexFullMatch", text, pattern=f"{_ISO_DATE}([T ]{_ISO_TIME}({_ISO_ZONE})?)?")
    text = _required(graph, text, is_iso, complaint)
    year, month, day, minutes, second = _fields(graph, text)
    first = _first_of_month(graph, year, month)
    whole_days = graph("Add", first, graph("Sub", day, 1))
    next_first = _first_of_month(graph, year, graph("Add", month, 1))
    exists = graph("Less", whole_days, next_first)
    whole_days = _required(graph, whole_days, exists, f"{complaint}; its month has no such day")
    # in UTC it may be the day before or after, and so another month
    whole_days = graph("Add", whole_days, _carry(graph, minutes, 0, _DAY_MINUTES))
    month = graph("Add", month, _carry(graph, whole_days, first, next_first))
    minutes = graph("Mod", minutes, _DAY_MINUTES)
    seconds = graph("Add", _double(graph, graph("Mul", minutes, 60)), second)
    days = graph("Add", _double(graph, whole_days), graph("Div", seconds, 86_400.0))
    parts = [_scaled(graph, spec, graph("Where", is_missing, np.nan, days))]
    places = graph("Sub", month, 1), whole_days, graph("Div", minutes, 60)
    for size, place in zip(_CALENDAR, places, strict=True):
        one_hot = np.eye(size + 1, size, dtype=np.float32)
        row = graph("Where", is_missing, size, graph("Mod", place, size))
        parts.append(graph("Gather", one_hot, row))
    inputs = graph("Concat", *parts, axis=1)
    if not spec.buckets:
        return Encoded(inputs)
    # the days that have buckets lie around the mean, and the first bucket is for all others
    near = np.floor(spec.mean) + np.arange(-spec.buckets, spec.buckets + 1)
    place = graph("Clip", graph("Sub", whole_days, int(near[0])), 0, len(near) - 1)
    buckets = spec.bucket_of(Dates(spec.name, np.r_[near, np.nan]))
    return Encoded(inputs, graph("Gather", buckets, graph("Where", is_missing, len(near), place)))


def _scaled(graph: Graph, spec: NumberSpec, values: Value) -> Value:
    """The flag for "missing", the z-score and the ramps of (n,) doubles."""
    values = graph("Unsqueeze", values, [1])
    is_missing = graph("IsNaN", values)
    values = graph("Where", is_missing, spec.mean, values)
    score = graph("Div", graph("Sub", values, spec.mean), spec.deviation)
    parts = [_float(graph, is_missing), graph("Asinh", _float(graph, score))]
    if len(spec.knots) > 1:
        knots = np.array(spec.knots)
        at_ends = np.zeros((2, 1 + len(knots)), np.float32)
        NumberEncoder(spec, knots[[0, -1]]).fill(at_ends, np.arange(2))
        low, high = at_ends[:, 2:]
        shares = graph("Div", graph("Sub", values, knots[:-1]), np.diff(knots))
        shares = _float(graph, graph("Clip", shares, 0.0, 1.0))
        parts.append(graph("Add", graph("Mul", shares, high - low), low))
    return graph("Concat", *parts, axis=1)


def _fields(graph: Graph, text: Value) -> list[Value]:
    """The year, month, day, minutes and seconds of ISO texts; only the seconds are no integers.

    The minutes are those since that day's midnight in UTC, and may lie outside of the day.
    """
    before, after = _split(graph, text, "T", 2)
    spaced = graph("StringConcat", graph("StringConcat", before, graph.text(" ")), after)
    day, clock = _split(graph, spaced, " ", 2)
    clock, _ = _split(graph, clock, "Z", 2)
    clock, east = _split(graph, clock, "+", 2)
    clock, west = _split(graph, clock, "-", 2)
    hour, minute, second = _split(graph, clock, ":", 3)
    local = _minutes(graph, _integer(graph, hour), _integer(graph, minute))
    minutes = graph("Add", local, graph("Sub", _offset(graph, west), _offset(graph, east)))
    calendar = [_integer(graph, one) for one in _split(graph, day, "-", 3)]
    return [*calendar, minutes, _double(graph, second)]


def _split(graph: Graph, texts: Value, mark: str, count: int) -> list[Value]:
    """The first pieces of each text; "0" stands in for one that a text leaves out."""
    # the pieces of an empty batch would have no columns to take, so a row is added meanwhile
    texts = graph("Concat", texts, graph.text(["0"]), axis=0)
    padded = graph("StringConcat", texts, graph.text(f"{mark}0" * (count - 1)))
    pieces = graph("StringSplit", padded, delimiter=mark, maxsplit=count)
    return [graph("Slice", graph("Gather", pieces, at, axis=1), [0], [-1]) for at in range(count)]


def _offset(graph: Graph, zone: Value) -> Value:
    """The minutes of a zone that is written 05:30, 0530 or 05."""
    first, second = (_integer(graph, one) for one in _split(graph, zone, ":", 2))
    joined = _minutes(graph, graph("Div", first, 100), graph("Mod", first, 100))
    is_joined = graph("RegexFullMatch", zone, pattern=r"\d{4}")
    return graph("Where", is_joined, joined, _minutes(graph, first, second))


def _minutes(graph: Graph, hours: Value, minutes: Value) -> Value:
    return graph("Add", graph("Mul", hours, 60), minutes)


def _carry(graph: Graph, values: Value, start: Value | int, end: Value | int) -> Value:
    """-1 for values before the start, 1 for those from the end on, and else 0."""
    is_after, is_before = graph("GreaterOrEqual", values, end), graph("Less", values, start)
    return graph("Sub", _integer(graph, is_after), _integer(graph, is_before))


def _first_of_month(graph: Graph, year: Value, month: Value) -> Value:
    """The days from 1970 to the first of a month; month 13 is the next January.

    Years are counted from March, which puts the leap day at their end.
    """
    months = graph("Add", graph("Mul", year, 12), graph("Sub", month, 3))
    years = graph("Div", months, 12)
    days = graph("Div", graph("Add", graph("Mul", graph("Mod", months, 12), 153), 2), 5)
    days = graph("Add", days, graph("Mul", years, 365))
    for operator, period in (("Add", 4), ("Sub", 100), ("Add", 400)):
        days = graph(operator, days, graph("Div", years, period))
    return graph("Sub", days, _DAYS_OF_1970)


def _required(graph: Graph, values: Value, holds: Value, complaint: str) -> Value:
    """The values, unless a condition fails in some row.

    ONNX has no assertion. An index out of range fails too, and the runtime then names the operator.
    """
    index = _integer(graph, graph("Not", holds))
    column, index = graph("Unsqueeze", values, [1]), graph("Unsqueeze", index, [1])
    return graph("Squeeze", graph("GatherElements", column, index, axis=1, name=complaint), [1])


def _integer(graph: Graph, values: Value) -> Value:
    return graph("Cast", values, to=TensorProto.INT64)


def _float(graph: Graph, values: Value) -> Value:
    return graph("Cast", values, to=TensorProto.FLOAT)


def _double(graph: Graph, values: Value) -> Value:
    return graph("Cast", values, to=TensorProto.DOUBLE)
