"""A table as it was understood: typed columns, and the keys by which sites compare them.

Names and levels keep the user's spelling. Two spellings mean the same if their keys are equal.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, ClassVar, Protocol, Self

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.products.tables.columns.spellings import are_codes
from p2pfl.products.tables.columns.spellings import level_key as level_key
from p2pfl.support.readers.grid import name_key as name_key

Kind = str
"""The name of a kind of column; see `p2pfl.products.tables.kinds`."""

MISSING = -1
"""The code of a missing value in `Categories.codes`."""

UNASSIGNED, TRAINED, HELD_OUT = range(3)
"""The values of `Table.sides`."""

SUBJECT = "subject"
"""The name of the `Groups` that images bring along: their folders, or the patients in them."""


def text_hash(text: str) -> int:
    """64 bits that depend on the text alone."""
    return int.from_bytes(hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest())


class Column(Protocol):
    """The values of a column of any kind."""

    kind: ClassVar[Kind]

    @property
    def name(self) -> str:
        """As the header spells it."""
        ...

    @property
    def is_missing(self) -> NDArray[np.bool_]:
        """(rows,) whether a row has no value."""
        ...

    def take(self, rows: NDArray[np.intp]) -> Column:
        """The column of these rows only."""
        ...

    def bits(self) -> NDArray[np.uint64]:
        """(rows,) a new array that is equal where the values are, in any table."""
        ...

    def cells(self) -> list[Any]:
        """The values as a program would give them."""
        ...

    def describe(self) -> str:
        """Its name, and in a few words what it holds."""
        ...


@dataclass(frozen=True, eq=False)
class _Floats:
    """A column with one float for each row, which is NaN where the value is missing."""

    name: str
    values: NDArray[np.float64]

    @property
    def is_missing(self) -> NDArray[np.bool_]:
        """(rows,) whether a row has no value."""
        return np.isnan(self.values)

    def take(self, rows: NDArray[np.intp]) -> Self:
        """The column of these rows only."""
        return type(self)(self.name, self.values[rows])

    def bits(self) -> NDArray[np.uint64]:
        """See `Column`."""
        return (self.values + 0.0).view(np.uint64)  # the sum turns -0.0 into 0.0


@dataclass(frozen=True, eq=False)
class Numbers(_Floats):
    """A numeric column.

    Attributes:
        name: as the header spells it.
        values: (rows,) float64, finite, or NaN where missing.
    """

    kind: ClassVar[Kind] = "number"

    def cells(self) -> list[Any]:
        """See `Column`."""
        return list(self.values.tolist())

    def describe(self) -> str:
        """Its name."""
        return self.name


@dataclass(frozen=True, eq=False)
class Dates(_Floats):
    """A column of dates, with or without a time of day.

    Attributes:
        name: as the header spells it.
        values: (rows,) float64, days since 1970-01-01, or NaN where missing.
    """

    kind: ClassVar[Kind] = "date"

    def cells(self) -> list[Any]:
        """See `Column`."""
        return list((self.values * 86_400).astype("datetime64[s]").tolist())

    def describe(self) -> str:
        """Its name, and its first and last day."""
        if self.is_missing.all():
            return self.name
        days = np.floor([np.nanmin(self.values), np.nanmax(self.values)]).astype("datetime64[D]")
        return f"{self.name} ({days[0]} to {days[1]})"


@dataclass(frozen=True, eq=False)
class Categories:
    """A column with a limited set of values, its levels.

    Attributes:
        name: as the header spells it.
        levels: the most frequent spelling of each; their keys differ. Numbers come first, by
            value, then texts by key.
        codes: (rows,) int32, an index into `levels`, or `MISSING`.
        spellings: the same rows with a level for each spelling; None if no level has several.
        is_personal: a level may be one person's name or address, so none is published.
    """

    kind: ClassVar[Kind] = "category"
    name: str
    levels: tuple[str, ...]
    codes: NDArray[np.int32]
    spellings: Categories | None = None
    is_personal: bool = False

    @property
    def spelled(self) -> Categories:
        """The column with a level for each spelling."""
        return self.spellings or self

    @property
    def keys(self) -> tuple[str, ...]:
        """The `level_key` of each level."""
        return tuple(map(level_key, self.levels))

    @property
    def counts(self) -> NDArray[np.intp]:
        """(levels,) the number of rows of each level."""
        return np.bincount(self.codes + 1, minlength=len(self.levels) + 1)[1:]

    @property
    def is_missing(self) -> NDArray[np.bool_]:
        """(rows,) whether a row has no value."""
        return np.less(self.codes, 0)

    def take(self, rows: NDArray[np.intp]) -> Categories:
        """The column of these rows only, with the same levels."""
        spellings = self.spellings and self.spellings.take(rows)
        return replace(self, codes=self.codes[rows], spellings=spellings)

    def bits(self) -> NDArray[np.uint64]:
        """See `Column`."""
        return np.array([*map(text_hash, self.keys), 0], np.uint64)[self.codes]

    def cells(self) -> list[Any]:
        """See `Column`."""
        return [None if code < 0 else self.levels[code] for code in self.codes.tolist()]

    def describe(self) -> str:
        """Its name, and the number of its levels."""
        return f"{self.name} ({len(self.level_rows()):,})"

    def level_rows(self) -> dict[str, int]:
        """The rows of each level, in order; spellings that are different codes count apart."""
        codes = {key: found for key, found in self.variants().items() if are_codes(found)}
        rows: dict[str, int] = {}
        for level, key, count in zip(self.levels, self.keys, self.counts.tolist(), strict=True):
            rows |= codes.get(key, {level: count})
        return rows

    def variants(self) -> dict[str, dict[str, int]]:
        """The rows of each spelling, by the key of each level that has several."""
        found: dict[str, dict[str, int]] = {}
        if (spelled := self.spellings) is not None:
            for at in np.flatnonzero(counts := spelled.counts):
                spelling = spelled.levels[at]
                found.setdefault(level_key(spelling), {})[spelling] = int(counts[at])
        return {key: spellings for key, spellings in found.items() if len(spellings) > 1}


Scalars = Numbers | Dates | Categories
"""The columns that have one value in a row, by which rows can be sorted and grouped."""


@dataclass(frozen=True, eq=False)
class Groups:
    """A column that says which rows belong together, such as the visits of one patient.

    Attributes:
        name: as the header spells it.
        bits: (rows,) a hash of each cell; 0 where a row belongs to no group.
    """

    name: str
    bits: NDArray[np.uint64]

    @cached_property
    def sizes(self) -> NDArray[np.intp]:
        """(groups,) the number of rows of each."""
        return np.unique(self.bits[self.bits != 0], return_counts=True)[1]

    def take(self, rows: NDArray[np.intp]) -> Groups:
        """The column of these rows only."""
        return Groups(self.name, self.bits[rows])


@dataclass(frozen=True, eq=False)
class Table:
    """The typed columns of a file, a DataFrame or a list of dicts.

    Attributes:
        source: what messages call it: the file's name.
        row_numbers: (rows,) where each row stands in the source, as a spreadsheet counts.
        features: the columns to learn from, by `name_key`, in the source's order.
        label: `Categories` for classes, `Numbers` for regression; no value of it is missing.
        left_out: the reason for each column that is neither a feature nor the label, by name.
        notes: sentences on how the source was read.
        warnings: sentences on what the user should look at.
        groups: the column of `--group`, or else the identifiers that repeat, the likeliest first.
        sides: (rows,) whether the source has each row for training or held out, as in `val/`.
        layout: of a folder, what each of its levels was taken for, as `--layout` says it.
        unreadable: why some rows to predict can get no prediction, by their number.
        unlabelled: how many rows of the source were left out for lack of a label.
        spelling: the values for `--decimal` and `--dates` that the source proves, by those names.
        units: by key, "fraction" or "hours" for numbers that are not read as they are written.
        people: whose the rows are, for the thresholds on what is published.
    """

    source: str
    row_numbers: NDArray[np.int64]
    features: Mapping[str, Column]
    label: Numbers | Categories | None = None
    left_out: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    groups: tuple[Groups, ...] = ()
    sides: NDArray[np.int8] | None = None
    unreadable: Mapping[int, str] = field(default_factory=dict)
    unlabelled: int = 0
    layout: str = ""
    spelling: Mapping[str, str] = field(default_factory=dict)
    units: Mapping[str, str] = field(default_factory=dict)
    people: People = EACH_ROW

    @property
    def rows(self) -> int:
        """The number of rows."""
        return len(self.row_numbers)

    def take(self, rows: NDArray[np.intp]) -> Table:
        """The table of these rows only."""
        return replace(
            self,
            row_numbers=self.row_numbers[rows],
            features={key: column.take(rows) for key, column in self.features.items()},
            label=None if self.label is None else self.label.take(rows),
            groups=tuple(one.take(rows) for one in self.groups),
            sides=None if self.sides is None else self.sides[rows],
            people=self.people.take(rows),
        )


@dataclass(frozen=True, eq=False)
class Cells:
    """The source's own cells as text, to be written again beside a result.

    Attributes:
        header: the names of all its columns.
        columns: for each name, one text per row of the `Table`.
        separator: that of the file; a comma if it had none.
        decimal: its decimal mark.
    """

    header: tuple[str, ...]
    columns: tuple[Sequence[str], ...]
    separator: str = ","
    decimal: str = "."
