"""Turns the rows of a table into the inputs of its model, as a spec says.

    number    asinh of its z-score, a ramp between each pair of knots, and a flag for "missing"
    date      the same, and its month, weekday and hour, each one-hot
    category  one-hot; a level that the spec lacks is hashed into a few spare inputs

Ramps: Gorishniy, Rubachev, Babenko, "On Embeddings for Numerical Features in Tabular Deep
Learning", NeurIPS 2022, arXiv:2203.05556.
"""

from __future__ import annotations

import hashlib
import math
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.numpy_learner import Floats
from p2pfl.tables.columns.schema import NUMBER_MAX
from p2pfl.tables.columns.table import MISSING, Categories, Column, Numbers, Table, level_key
from p2pfl.tables.spec.spec import CategorySpec, ColumnSpec, NumberSpec, Spec

_HASHED = 8
_RAMP_HEIGHT = 0.5
_MONTHS = 12
_WEEKDAYS = 7
_HOURS = 24


def width(column: ColumnSpec) -> int:
    """The number of inputs of one column."""
    if isinstance(column, CategorySpec):
        return len(column.levels) + _HASHED + 1
    calendar = _MONTHS + _WEEKDAYS + _HOURS if column.kind == "date" else 0
    return 2 + max(len(column.knots) - 1, 0) + calendar


def blocks(spec: Spec) -> list[slice]:
    """Where the inputs of each column lie."""
    ends = accumulate(map(width, spec.columns), initial=0)
    return [slice(start, end) for start, end in pairwise(ends)]


def ramp_blocks(spec: Spec) -> list[slice]:
    """Where the ramps of each numeric column lie."""
    return [
        slice(block.start + 2, block.start + 1 + len(column.knots))
        for column, block in zip(spec.columns, blocks(spec), strict=True)
        if isinstance(column, NumberSpec) and len(column.knots) > 1
    ]


class Encoder:
    """Encodes the rows of one table on demand, since all inputs at once may not fit in memory.

    Args:
        spec: how.
        table: has the spec's kinds; a column that it lacks is missing in every row.
    """

    def __init__(self, spec: Spec, table: Table) -> None:
        self._blocks = blocks(spec)
        self.inputs = self._blocks[-1].stop
        self._columns = [
            column_encoder(column, table.features.get(key) or _empty(column, table.rows))
            for key, column in spec.features.items()
        ]

    def encode(self, rows: NDArray[np.intp]) -> Floats:
        """(n,) row indices -> (n, inputs)."""
        inputs = np.zeros((len(rows), self.inputs), np.float32)
        for column, block in zip(self._columns, self._blocks, strict=True):
            column.fill(inputs[:, block], rows)
        return inputs


class NumberEncoder:
    """Encodes a column of numbers or dates; a missing value is encoded like the mean."""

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
        if spec.kind == "date":
            known = np.flatnonzero(~is_missing)
            out[known[:, None], end + _calendar(values[known])] = 1

    def _ramps(self, values: NDArray[np.float64]) -> Floats:
        knots = self._spec.knots or (0.0,)
        place = np.interp(values, knots, np.arange(len(knots))).astype(np.float32)
        ramps: Floats = place[:, None] - self._places
        np.clip(ramps, 0, 1, out=ramps)
        ramps *= _RAMP_HEIGHT
        return ramps


class CategoryEncoder:
    """Encodes a categorical column: its levels, then "missing", then the hashed inputs."""

    def __init__(self, spec: CategorySpec, column: Categories) -> None:
        places = {level_key(level): at for at, level in enumerate(spec.levels)}
        self._codes = column.codes
        # one entry per level of the table, and a last one for the code of a missing value
        self._places = np.full(len(column.levels) + 1, len(places))
        self._heights = np.ones(len(self._places), np.float32)
        self._hashes = np.zeros((len(self._places), _HASHED), np.float32)
        for code, key in enumerate(column.keys):
            if key in places:
                self._places[code] = places[key]
            else:
                self._heights[code] = 0
                self._hashes[code] = _hashed(key)

    def fill(self, out: Floats, rows: NDArray[np.intp]) -> None:
        """Write the inputs of (n,) rows into (n, width) zeros."""
        codes = self._codes[rows]
        out[np.arange(len(rows)), self._places[codes]] = self._heights[codes]
        out[:, -_HASHED:] = self._hashes[codes]


def column_encoder(spec: ColumnSpec, column: Column) -> NumberEncoder | CategoryEncoder:
    """The encoder of a column that has the spec's kind."""
    if isinstance(spec, CategorySpec):
        assert isinstance(column, Categories)
        return CategoryEncoder(spec, column)
    assert not isinstance(column, Categories)
    return NumberEncoder(spec, column.values)


def _empty(spec: ColumnSpec, rows: int) -> Column:
    if isinstance(spec, CategorySpec):
        return Categories(spec.name, (), np.broadcast_to(np.int32(MISSING), rows))
    return Numbers(spec.name, np.broadcast_to(np.nan, rows))


def _calendar(days: NDArray[np.float64]) -> NDArray[np.int64]:
    """(n,) days since 1970 -> (n, 3) the places of month, weekday and hour."""
    hours = np.floor(days * 24 + 1e-6).astype(np.int64)
    months = hours.astype("datetime64[h]").astype("datetime64[M]").astype(np.int64) % _MONTHS
    weekdays = _MONTHS + hours // 24 % _WEEKDAYS
    return np.stack([months, weekdays, _MONTHS + _WEEKDAYS + hours % _HOURS], axis=1)


def _hashed(key: str) -> Floats:
    """A vector of length 1 whose signs depend on the text alone."""
    digest = hashlib.blake2b(key.encode(errors="replace"), digest_size=_HASHED // 8).digest()
    signs = 2 * np.unpackbits(np.frombuffer(digest, np.uint8)).astype(np.float32) - 1
    return signs / np.float32(math.sqrt(_HASHED))
