"""Columns with a limited set of values, their levels.

A summary counts the frequent levels. The inputs are one-hot; a level that the spec lacks is hashed
into a few spare inputs. Where that is the lot of many rows, every level is also hashed into a
bucket, for which no site has to name it (Weinberger et al., "Feature Hashing for Large Scale
Multitask Learning", ICML 2009, arXiv:0902.2206).
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, ClassVar, Literal, Self

import numpy as np
from numpy.typing import NDArray
from pydantic import Field, model_validator

from p2pfl.learning.numpy_learner import Floats
from p2pfl.products.tables.cells import conversion
from p2pfl.products.tables.cells.levels import count_levels
from p2pfl.products.tables.columns.limits import CLASSES_MAX
from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.spellings import LevelIndex
from p2pfl.products.tables.columns.table import MISSING, Categories, level_key, text_hash
from p2pfl.products.tables.kinds.protocol import (
    Buckets,
    Change,
    ColumnEncoder,
    ColumnKind,
    ColumnSpec,
    ColumnSummary,
    Fitting,
    least_squares_map,
)
from p2pfl.support.records import CELL_ROWS, Count, Extended, Text, require_distinct

_LEVELS_MAX = 256
"""The most frequent levels of a column that are published."""
_LEVELS_IN_ALL = 4096
"""A wide table gets fewer for each column."""
_HASHED = 8
_UNLISTED_SHARE = 0.05
_UNLISTED_ROWS = 200
"""A column gets buckets if its spec lacks the levels of so many rows, and of that share."""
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
    def of(cls, column: Categories, columns: int = 1, people: People = EACH_ROW) -> Self:
        """See `ColumnSummary`."""
        levels = dict(Counter(shared_levels(column, people)).most_common(_LEVELS_MAX))
        missing = int(column.is_missing.sum())
        others = len(column.codes) - missing - sum(levels.values())
        return cls(name=column.name, missing=missing, levels=levels, others=others)

    @property
    def rows(self) -> int:
        """The number of values."""
        return sum(self.levels.values()) + self.others

    def commonest(self) -> tuple[str, int]:
        """See `ColumnSummary`."""
        rows, level = max(((rows, level) for level, rows in self.levels.items()), default=(0, ""))
        return level, rows

    def changes(self, new: Categories, limit: float, people: People) -> Iterator[Change]:
        """By the share of each level."""
        rows = shared_levels(new, people)
        known = int(new.counts.sum())
        counts = [*self.levels.values(), 0]
        places = LevelIndex(list(self.levels)).places(rows)
        for (level, count), place in zip(rows.items(), places, strict=True):
            # a level that the summary does not count may have had nearly `CELL_ROWS` rows
            before = (counts[place] or min(self.others, CELL_ROWS - 1)) / self.rows
            after = count / known
            if abs(after - before) > limit:
                yield Change("level", before, after, level[:100])


class CategorySpec(ColumnSpec, Extended):
    """A categorical column.

    Attributes:
        levels: those with an input of their own; see `LevelIndex` for their spellings.
        buckets: into which all levels are hashed.
    """

    added: ClassVar = ("buckets",)
    kind: Literal["category"] = "category"
    levels: Annotated[tuple[Text, ...], Field(max_length=_LEVELS_MAX)] = ()
    optional: bool = False
    buckets: Buckets = 0

    @classmethod
    def fit(cls, summaries: Sequence[CategorySummary], fitting: Fitting) -> Self:
        """See `ColumnSpec`."""
        merged = merge_categories(summaries)
        most = min(_LEVELS_IN_ALL // fitting.kinds[Categories.kind], _LEVELS_MAX)
        levels = tuple(sorted(list(merged.levels)[:most], key=level_order))
        unlisted = merged.rows - sum(merged.levels[level] for level in levels)
        buckets = 0
        if unlisted >= max(_UNLISTED_ROWS, _UNLISTED_SHARE * merged.rows):
            # each of these rows may have a level of its own
            buckets = min(2 ** math.ceil(math.log2(4 * (unlisted + len(levels)))), fitting.buckets)
        return cls(name=merged.name, levels=levels, buckets=buckets)

    @property
    def size(self) -> int:
        """Its levels."""
        return len(self.levels)

    def for_privacy(self) -> Self:
        """Without buckets."""
        return self.without_added()

    def as_version_1(self) -> Self:
        """Without buckets, and with one spelling of each level."""
        return self.without_added().model_copy(update={"levels": one_spelling(self.levels)})

    @property
    def width(self) -> int:
        """The levels, "missing", and the hashed inputs."""
        return len(self.levels) + 1 + _HASHED

    def encoder(self, column: Categories) -> ColumnEncoder:
        """See `ColumnSpec`."""
        return CategoryEncoder(self, column.spelled)

    def empty(self, rows: int) -> Categories:
        """See `ColumnSpec`."""
        return Categories(self.name, (), np.broadcast_to(np.int32(MISSING), rows))

    @property
    def bucket_count(self) -> int:
        """See `ColumnSpec`."""
        return self.buckets

    def bucket_of(self, column: Categories) -> NDArray[np.int32]:
        """By the level's key; by its spelling where the listed levels show that this matters."""
        spelled = column.spelled
        texts = spelled.levels if LevelIndex(self.levels).split else spelled.keys
        buckets = [text_hash(text) % self.buckets for text in (*texts, "")]
        return np.array(buckets, np.int32)[spelled.codes]

    def bits(self, column: Categories) -> NDArray[np.uint64]:
        """Of the level's key; of its spelling where several are listed."""
        split = LevelIndex(self.levels).split
        spelled = column.spelled
        pairs = zip(spelled.levels, spelled.keys, strict=True)
        hashes = [text_hash(level if key in split else key) for level, key in pairs]
        return np.array([*hashes, 0], np.uint64)[spelled.codes]

    def carried_buckets(self, old: Self, weights: NDArray[np.float64]) -> NDArray[np.float64]:
        """Exact if there are more by a whole factor; of fewer, those that fall together add up."""
        is_hashed_alike = bool(LevelIndex(self.levels).split) == bool(LevelIndex(old.levels).split)
        if is_hashed_alike and self.buckets % old.buckets == 0:
            return np.tile(weights, (self.buckets // old.buckets, 1))
        if is_hashed_alike and old.buckets % self.buckets == 0:
            return np.asarray(weights.reshape(-1, self.buckets, weights.shape[1]).sum(axis=0))
        return np.zeros((self.buckets, weights.shape[1]))

    def input_map(self, old: Self) -> NDArray[np.float64]:
        """Fitted to the levels of both, some of neither, and a missing value."""
        levels = (*old.levels, *self.levels, *(f"\0{number}" for number in range(32)))
        probes = Categories(old.name, levels, np.arange(MISSING, len(levels), dtype=np.int32))
        return least_squares_map(old, self, probes)

    def keeping(self, old: Self) -> Self:
        """Its levels and those of `old`."""
        own, theirs = LevelIndex(self.levels), LevelIndex(old.levels)
        lacking = [
            level
            for level, place in zip(old.levels, own.places(old.levels), strict=True)
            if place == len(self.levels) or level_key(level) in theirs.split
        ]
        levels = [*dict.fromkeys([*self.levels, *lacking])][:_LEVELS_MAX]
        buckets = max(self.buckets, old.buckets)
        return self.model_copy(
            update={"levels": tuple(sorted(levels, key=level_order)), "buckets": buckets}
        )

    def serves_better(self, old: Self, summary: CategorySummary) -> bool:
        """Whether it has the levels of more rows, or tells codes apart that were one.

        It also does with fewer levels: one that no site names any more may be a single person's.
        """
        if len(self.levels) < len(old.levels):
            return True
        if not LevelIndex(self.levels).split <= LevelIndex(old.levels).split:
            return True
        return (old._unknown(summary) - self._unknown(summary)) / summary.rows > _NEW_LEVELS_SHARE

    @property
    def known_levels(self) -> tuple[str, ...]:
        """See `ColumnSpec`."""
        return self.levels

    def has_level(self, text: str) -> bool:
        """See `ColumnSpec`."""
        return bool(self.places([text])[0] < len(self.levels))

    def caution(self, column: Categories, row_numbers: NDArray[np.int64]) -> str:
        """Of levels that it lacks; with buckets, only the weights tell which ones are known."""
        return "" if self.buckets else self.unknown_levels(column, np.ones(len(row_numbers), bool))

    def unknown_levels(self, column: Categories, is_doubtful: NDArray[np.bool_]) -> str:
        """A sentence on those of the (rows,) doubtful rows whose level it lacks; else empty."""
        column = column.spelled
        is_unlisted = np.append(self.places(column.levels) == len(self.levels), False)
        codes = column.codes[is_doubtful & is_unlisted[column.codes]]
        if not len(codes):
            return ""
        return (
            f"'{self.name}' has values that were rare or unseen in training, such as "
            f"'{column.levels[codes.min()][:40]}', in {len(codes):,} of {len(is_doubtful):,} rows"
        )

    @property
    def bins(self) -> int:
        """One for each level, and one for all others."""
        return len(self.levels) + 2

    def binned(self, column: Categories) -> NDArray[np.intp]:
        """See `ColumnSpec`."""
        spelled = column.spelled
        bins: NDArray[np.intp] = np.append(self.places(spelled.levels), self.bins - 1)[
            spelled.codes
        ]
        return bins

    def summary_of(self, counts: Sequence[int]) -> CategorySummary:
        """See `ColumnSpec`."""
        *known, others, missing = counts
        levels = dict(zip(self.levels, known, strict=True))
        return CategorySummary(name=self.name, missing=missing, levels=levels, others=others)

    def places(self, levels: Iterable[str]) -> NDArray[np.intp]:
        """The index of each level among its own; their number for one that it lacks."""
        return LevelIndex(self.levels).places(levels)

    def _unknown(self, summary: CategorySummary) -> int:
        """The rows with a level that it lacks."""
        return LevelIndex(self.levels).counts(summary.levels.items())[-1]

    @model_validator(mode="after")
    def _is_distinct(self) -> CategorySpec:
        require_distinct(f"the levels of '{self.name}'", self.levels)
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


def shared_levels(column: Categories, people: People) -> dict[str, int]:
    """The rows of each level that so many people have that it may be named."""
    if column.is_personal:
        return {}
    rows = column.level_rows()
    codes = LevelIndex(list(rows)).places(column.spelled.levels)
    counts = people.counts(np.append(codes, len(rows))[column.spelled.codes], len(rows))
    return {level: rows[level] for at, level in enumerate(rows) if counts[at] >= CELL_ROWS}


def merge_categories(columns: Sequence[CategorySummary]) -> CategorySummary:
    """The summary of one categorical column over several sites, most frequent level first."""
    split = {key for column in columns for key in LevelIndex(list(column.levels)).split}
    spellings: dict[str, str] = {}
    rows = Counter[str]()
    for column in columns:
        for level, count in column.levels.items():
            key = level_key(level)
            rows[level if key in split else spellings.setdefault(key, level)] += count
    return columns[0].model_copy(
        update={
            "missing": sum(column.missing for column in columns),
            "levels": dict(rows.most_common()),
            "others": sum(column.others for column in columns),
        }
    )


def sorted_levels(levels: Iterable[str]) -> tuple[str, ...]:
    """The first spelling of each level, in `level_order`."""
    return tuple(sorted(one_spelling(levels), key=level_order))


def level_order(level: str) -> tuple[float, str, str]:
    """Sorts numbers by value, then texts."""
    return number_of(level), level_key(level), level


def one_spelling(levels: Iterable[str]) -> tuple[str, ...]:
    """The first spelling of each level, in their order."""
    spellings: dict[str, str] = {}
    for level in levels:
        spellings.setdefault(level_key(level), level)
    return tuple(spellings.values())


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
