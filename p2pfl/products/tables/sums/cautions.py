"""What a site counts before its figures are summed: rare holders of a level, and odd numbers.

The total of a level that one site alone has is that site's own figure, as with a column that names
the hospital. And a number outside the spec's range is often a stand-in for a missing value, of
which a few can undo a fit.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.products.sums.rules.question import Values
from p2pfl.products.tables.columns.table import Column, Dates, Numbers, Table, name_key
from p2pfl.products.tables.kinds.number import NumberSpec
from p2pfl.products.tables.kinds.protocol import ColumnSpec
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.support import shell
from p2pfl.support.records import CELL_ROWS

OUTSIDE = "Values outside the spec's range were used as they are"
_FAR_DEVIATIONS = 6
"""For a label's range, which is kept as mean and deviation, this is one width beyond its ends."""


def holdings(counts: ArrayLike) -> Values:
    """(2, levels) whether this site has rows of each level, and whether it has many."""
    rows = np.asarray(counts)
    return np.array([rows > 0, rows >= CELL_ROWS], float)


def held_by_one_site(total: Values) -> list[int]:
    """The levels of which one site has many rows and no other has any, by all sites' `holdings`."""
    return [at for at, sites in enumerate(total.T.round().tolist()) if sites == [1, 1]]


def expected_range(spec: NumberSpec) -> tuple[float, float]:
    """The `range` from which a spec was made; for another spec, far from its mean either way."""
    if spec.knots:
        low, high = spec.knots[0], spec.knots[-1]
        is_centred = math.isclose(spec.mean, (low + high) / 2, abs_tol=1e-9 * spec.deviation)
        if is_centred and math.isclose(4 * spec.deviation, high - low):
            return low, high
    reach = _FAR_DEVIATIONS * spec.deviation
    return spec.mean - reach, spec.mean + reach


def is_outside(spec: NumberSpec, values: Values) -> NDArray[np.bool_]:
    """(n,) whether each value lies outside the expected range; a missing one does not."""
    low, high = expected_range(spec)
    compared = np.floor(values) if spec.kind == Dates.kind else values
    return (compared < low) | (compared > high)


def outside_sentences(table: Table, spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield the name of each column with values outside its range, and a sentence for its site."""
    pairs: list[tuple[ColumnSpec, Column | None]] = [(spec.label.as_column(), table.label)]
    pairs += [(one, table.features.get(name_key(one.name))) for one in spec.columns]
    for one, column in pairs:
        if not (isinstance(one, NumberSpec) and isinstance(column, Numbers | Dates)):
            continue
        rows = np.flatnonzero(is_outside(one, column.values))
        if not len(rows):
            continue
        worst = rows[np.abs(column.values[rows] - one.mean).argmax()]
        example, fix = f"as in row {table.row_numbers[worst]}", "correct the file"
        if isinstance(column, Numbers):
            value = f"{column.values[worst]:.10g}"
            example = f"such as {value} in row {table.row_numbers[worst]}"
            option = shell.quote(f"{one.name}={value}")
            fix = f"check the unit, or give --missing {option} if that means no value"
        yield (
            one.name,
            f"'{one.name}' lies outside the spec's range in {len(rows):,} of this site's rows, "
            f"{example}. Such values count as they are; {fix}",
        )


def outside_note(counts: Mapping[str, int]) -> str:
    """The note under a result, given the values of all sites outside the range, by column."""
    return (
        f"{OUTSIDE}: {by_column(counts)}. If they stand for missing values, or have another unit, "
        "the figures are wrong."
    )


def by_column(counts: Mapping[str, int]) -> str:
    """As in `age 12, weight 1,200`."""
    return ", ".join(f"{name} {rows:,}" for name, rows in counts.items())
