"""A site's rows as the terms of a regression: complete rows, with numbers and levels."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import chunks
from p2pfl.errors import SumError
from p2pfl.products.sums.rules.question import Values
from p2pfl.products.tables.columns.people import People
from p2pfl.products.tables.columns.table import Categories, Column, Dates, Numbers, Table
from p2pfl.products.tables.kinds.category import CategorySpec
from p2pfl.products.tables.kinds.number import NumberSpec
from p2pfl.products.tables.kinds.protocol import ColumnSpec
from p2pfl.products.tables.model import holdout
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.products.tables.sums.cautions import is_outside
from p2pfl.products.tables.sums.totals import Scale

TERMS_MAX = 300
"""Their information matrix fits in one sum."""
_CELLS_AT_ONCE = 1 << 21


@dataclass(frozen=True, eq=False)
class Quantity:
    """A column of numbers or dates: one term.

    Attributes:
        values: (n,) in its own unit; dates in days.
        usual: values that nearly all rows have if the column is really a rare flag.
        outside: how many values lie outside the spec's range.
    """

    name: str
    values: Values
    scale: Scale
    usual: tuple[float, ...]
    is_date: bool = False
    outside: int = 0

    @property
    def counts(self) -> NDArray[np.intp]:
        """The rows with each of the `usual` values."""
        return np.array([np.count_nonzero(self.values == value) for value in self.usual])

    @property
    def width(self) -> int:
        """Its terms."""
        return 1

    def terms(self, rows: slice) -> Values:
        """(rows, 1) the scaled values."""
        return self.scale.of(self.values[rows])[:, None]


@dataclass(frozen=True, eq=False)
class Factor:
    """A categorical column: one term for each level but the first, which is the reference.

    Attributes:
        codes: (n,) indices into `levels`.
    """

    name: str
    levels: tuple[str, ...]
    codes: NDArray[np.intp]

    @property
    def counts(self) -> NDArray[np.intp]:
        """The rows of each level."""
        return np.bincount(self.codes, minlength=len(self.levels))

    @property
    def width(self) -> int:
        """Its terms."""
        return len(self.levels) - 1

    def terms(self, rows: slice) -> Values:
        """(rows, width) one-hot."""
        return np.equal.outer(self.codes[rows], np.arange(1, len(self.levels))).astype(float)

    def only(self, is_kept: NDArray[np.bool_]) -> Self:
        """Without the other levels, which no row has."""
        levels = tuple(level for level, kept in zip(self.levels, is_kept, strict=True) if kept)
        return replace(self, levels=levels, codes=(is_kept.cumsum() - 1)[self.codes])


@dataclass(frozen=True, eq=False)
class Cases:
    """The rows of a site that a regression uses, and counts of the others.

    Attributes:
        hashes: (n,) of the whole rows.
        label: of two classes, the second is the event.
        missing, unlisted: by column, the table's rows without a value, and those with a level that
            the spec lacks.
        one_class: complete rows that a site's own intercept explains fully.
        people: whose the used rows are.
    """

    hashes: holdout.Hashes
    columns: Sequence[Quantity | Factor]
    label: Quantity | Factor
    in_all: int
    missing: Mapping[str, int]
    unlisted: Mapping[str, int]
    one_class: int
    people: People


def check_terms(spec: Spec, columns: Sequence[ColumnSpec]) -> None:
    """Raises `SumError` unless the spec's label can be fitted to these columns."""
    if len(spec.classes) not in (0, 2):
        raise SumError(
            f"odds ratios need a label with two classes, and '{spec.label.name}' has "
            f"{len(spec.classes)}; write the spec with `p2pfl spec TABLE --negative CLASS`"
        )
    for column in columns:
        if not isinstance(column, NumberSpec | CategorySpec):
            raise SumError(
                f"'{column.name}' is of the kind {column.kind}, and a regression takes numbers, "
                "dates and categories; `p2pfl train` can use it"
            )
    terms = sum(len(one.levels) - 1 if isinstance(one, CategorySpec) else 1 for one in columns)
    if terms > TERMS_MAX:
        raise SumError(
            f"these columns make {terms:,} terms, at most {TERMS_MAX} fit; leave out one with "
            "many levels"
        )


def complete_cases(
    table: Table,
    spec: Spec,
    columns: Mapping[str, ColumnSpec],
    further: Mapping[str, ColumnSpec],
    *,
    by_site: bool,
) -> Cases:
    """The rows that have a value, and a level of the spec, in `columns` and in `further` ones."""
    assert table.label is not None
    needed = [(one, column_of(table, key, one)) for key, one in {**columns, **further}.items()]
    is_used = np.ones(table.rows, bool)
    missing, unlisted = {}, {}
    for one, column in [(spec.label.as_column(), table.label), *needed]:
        is_unlisted = np.zeros(table.rows, bool)
        if isinstance(one, CategorySpec) and isinstance(column, Categories):
            is_unlisted = one.binned(column) == len(one.levels)
        is_used &= ~(column.is_missing | is_unlisted)
        missing[one.name] = int(column.is_missing.sum())
        unlisted[one.name] = int(is_unlisted.sum())
    used = np.flatnonzero(is_used)
    label = _variable(spec.label.as_column(), table.label.take(used))
    one_class = 0
    if by_site and isinstance(label, Factor) and not label.counts.all():
        one_class, used = len(used), used[:0]
        label = replace(label, codes=used)
    variables = [_variable(one, column.take(used)) for one, column in needed[: len(columns)]]
    hashes = holdout.row_hashes(table, with_label=True)[used]
    people = table.people.take(used)
    return Cases(hashes, variables, label, table.rows, missing, unlisted, one_class, people)


def column_of(table: Table, key: str, spec: ColumnSpec) -> Column:
    """One that the table lacks is missing in every row."""
    return table.features.get(key) or spec.empty(table.rows)


def term_blocks(columns: Sequence[Quantity | Factor], rows: int) -> Iterator[tuple[slice, Values]]:
    """Some rows at a time, and their (rows, terms) matrix."""
    width = sum(column.width for column in columns)
    for at in chunks(rows, _CELLS_AT_ONCE // width):
        yield at, np.hstack([column.terms(at) for column in columns])


def _variable(spec: ColumnSpec, column: Column) -> Quantity | Factor:
    if isinstance(spec, CategorySpec) and isinstance(column, Categories):
        return Factor(spec.name, spec.levels, spec.binned(column))
    assert isinstance(spec, NumberSpec) and isinstance(column, Numbers | Dates)
    usual = (0.0, 1.0, *spec.knots[:1], *spec.knots[-1:])
    scale = Scale(spec.mean, spec.deviation)
    outside = int(is_outside(spec, column.values).sum())
    return Quantity(spec.name, column.values, scale, usual, spec.kind == Dates.kind, outside)
