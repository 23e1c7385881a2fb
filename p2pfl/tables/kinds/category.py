"""Columns with a limited set of values, their levels.

A summary counts the frequent levels. The inputs are one-hot; a level that the spec lacks is hashed
into a few spare inputs.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, Literal, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, model_validator

from p2pfl.learning.numpy_learner import Floats
from p2pfl.tables.cells import conversion
from p2pfl.tables.cells.levels import count_levels
from p2pfl.tables.columns.limits import CELL_ROWS, CLASSES_MAX
from p2pfl.tables.columns.schema import Count, Text, require_distinct
from p2pfl.tables.columns.table import MISSING, Categories, level_key
from p2pfl.tables.kinds.protocol import (
    Change,
    ColumnEncoder,
    ColumnKind,
    ColumnSpec,
    ColumnSummary,
    Fitting,
    least_squares_map,
)

_LEVELS_MAX = 256
"""The most frequent levels of a column that are published."""
_LEVELS_IN_ALL = 4096
"""A wide table gets fewer for each column."""
_HASHED = 8
_NEW_LEVELS_SHARE = 0.01
"""A spec is outdated if it lacks the levels of so many of one site's values."""


class CategorySummary(ColumnSummary):
    """A categorical column.

    Attributes:
        levels: rows by level. A label names all its classes, the rare ones with 0.
        others: rows that `levels` does not count.
    """

    kind: Literal["category"] = "category"
    levels: Annotated[dict[Text, Count], Field(max_length=CLASSES_MAX)] = Field({})
    others: Count = 0

    @classmethod
    def of(cls, column: Categories, columns: int = 1) -> Self:
        """See `ColumnSummary`."""
        counts = column.counts
        frequent = np.argsort(-counts, kind="stable")[:_LEVELS_MAX]
        levels = {column.levels[at]: int(counts[at]) for at in frequent if counts[at] >= CELL_ROWS}
        others = int(counts.sum()) - sum(levels.values())
        missing = int(column.is_missing.sum())
        return cls(name=column.name, missing=missing, levels=levels, others=others)

    @property
    def rows(self) -> int:
        """The number of values."""
        return sum(self.levels.values()) + self.others

    def commonest(self) -> tuple[str, int]:
        """See `ColumnSummary`."""
        rows, level = max(((rows, level) for level, rows in self.levels.items()), default=(0, ""))
        return level, rows

    def changes(self, new: Categories, limit: float) -> Iterator[Change]:
        """By the share of each level."""
        counts = {level_key(level): count for level, count in self.levels.items()}
        known = int(new.counts.sum())
        for level, key, count in zip(new.levels, new.keys, new.counts.tolist(), strict=True):
            # a level that the summary does not count may have had nearly `CELL_ROWS` rows
            before = (counts.get(key) or min(self.others, CELL_ROWS - 1)) / self.rows
            after = count / known
            if count >= CELL_ROWS and abs(after - before) > limit:
                yield Change("level", before, after, level[:100])


class CategorySpec(ColumnSpec):
    """A categorical column; values that are not among `levels` share a few hashed inputs."""

    kind: Literal["category"] = "category"
    levels: Annotated[tuple[Text, ...], Field(max_length=_LEVELS_MAX)] = ()
    optional: bool = False

    @classmethod
    def fit(cls, summaries: Sequence[CategorySummary], fitting: Fitting) -> Self:
        """See `ColumnSpec`."""
        merged = merge_categories(summaries)
        most = min(_LEVELS_IN_ALL // fitting.kinds[Categories.kind], _LEVELS_MAX)
        return cls(name=merged.name, levels=sorted_levels(list(merged.levels)[:most]))

    @property
    def size(self) -> int:
        """Its levels."""
        return len(self.levels)

    @property
    def width(self) -> int:
        """The levels, "missing", and the hashed inputs."""
        return len(self.levels) + 1 + _HASHED

    def encoder(self, column: Categories) -> ColumnEncoder:
        """See `ColumnSpec`."""
        return CategoryEncoder(self, column)

    def empty(self, rows: int) -> Categories:
        """See `ColumnSpec`."""
        return Categories(self.name, (), np.broadcast_to(np.int32(MISSING), rows))

    def input_map(self, old: Self) -> NDArray[np.float64]:
        """Fitted to the levels of both, some of neither, and a missing value."""
        levels = (*old.levels, *self.levels, *(f"\0{number}" for number in range(32)))
        probes = Categories(old.name, levels, np.arange(MISSING, len(levels), dtype=np.int32))
        return least_squares_map(old, self, probes)

    def serves_better(self, old: Self, summary: CategorySummary) -> bool:
        """Whether it has the levels of more rows."""
        return (old._unknown(summary) - self._unknown(summary)) / summary.rows > _NEW_LEVELS_SHARE

    def caution(self, column: Categories, row_numbers: NDArray[np.int64]) -> str:
        """Of levels that it lacks."""
        new = np.flatnonzero(self.places(column.levels) == len(self.levels))
        if not len(new):
            return ""
        return (
            f"'{self.name}' has values that were rare or unseen in training, such as "
            f"'{column.levels[new[0]][:40]}', in {column.counts[new].sum():,} of "
            f"{len(row_numbers):,} rows"
        )

    @property
    def bins(self) -> int:
        """One for each level, and one for all others."""
        return len(self.levels) + 2

    def binned(self, column: Categories) -> NDArray[np.intp]:
        """See `ColumnSpec`."""
        return np.append(self.places(column.levels), self.bins - 1)[column.codes]

    def summary_of(self, counts: Sequence[int]) -> CategorySummary:
        """See `ColumnSpec`."""
        *known, others, missing = counts
        levels = dict(zip(self.levels, known, strict=True))
        return CategorySummary(name=self.name, missing=missing, levels=levels, others=others)

    def places(self, levels: Iterable[str]) -> NDArray[np.intp]:
        """The index of each level among its own; their number for one that it lacks."""
        own = {level_key(level): at for at, level in enumerate(self.levels)}
        return np.array([own.get(level_key(level), len(own)) for level in levels], np.intp)

    def _unknown(self, summary: CategorySummary) -> int:
        """The rows with a level that it lacks."""
        counts = np.array([*summary.levels.values()], int)
        return int(counts[self.places(summary.levels) == len(self.levels)].sum())

    @model_validator(mode="after")
    def _is_distinct(self) -> CategorySpec:
        require_distinct(f"the levels of '{self.name}'", map(level_key, self.levels))
        return self


class CategoryEncoder:
    """Encodes a categorical column: its levels, then "missing", then the hashed inputs."""

    def __init__(self, spec: CategorySpec, column: Categories) -> None:
        self._codes = column.codes
        places = spec.places(column.levels)
        # one entry per level of the table, and a last one for the code of a missing value
        self._places = np.append(places, len(spec.levels))
        self._heights = np.ones(len(self._places), np.float32)
        self._hashes = np.zeros((len(self._places), _HASHED), np.float32)
        for code in np.flatnonzero(places == len(spec.levels)):
            self._heights[code] = 0
            self._hashes[code] = _hashed(level_key(column.levels[code]))

    def fill(self, out: Floats, rows: NDArray[np.intp]) -> None:
        """Write the inputs of (n,) rows into (n, width) zeros."""
        codes = self._codes[rows]
        out[np.arange(len(rows)), self._places[codes]] = self._heights[codes]
        out[:, -_HASHED:] = self._hashes[codes]


def _convert(column: conversion.Field, converter: conversion.Converter) -> Categories:
    return count_levels(column, limit=None, is_private=converter.options.is_private).column


KIND = ColumnKind(plural="categories", convert=_convert, summary=CategorySummary, spec=CategorySpec)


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


def sorted_levels(levels: Iterable[str]) -> tuple[str, ...]:
    """The first spelling of each level: numbers by value, then texts."""
    spellings: dict[str, str] = {}
    for level in levels:
        spellings.setdefault(level_key(level), level)
    return tuple(spellings[key] for key in sorted(spellings, key=lambda key: (number_of(key), key)))


def number_of(level: str) -> float:
    """The number that a level spells; infinite if it spells none."""
    try:
        value = float(level_key(level))
    except ValueError:
        return math.inf
    return value if math.isfinite(value) else math.inf


def _hashed(key: str) -> Floats:
    """A vector of length 1 whose signs depend on the text alone."""
    digest = hashlib.blake2b(key.encode(errors="replace"), digest_size=_HASHED // 8).digest()
    signs = 2 * np.unpackbits(np.frombuffer(digest, np.uint8)).astype(np.float32) - 1
    return signs / np.float32(math.sqrt(_HASHED))
