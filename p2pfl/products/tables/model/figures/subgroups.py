"""Says which subgroup of a column each row belongs to, in the same way at all sites."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import ConfigError
from p2pfl.products.tables.columns.table import Categories, Dates, Numbers, Scalars, Table, name_key
from p2pfl.products.tables.kinds.category import number_of
from p2pfl.products.tables.kinds.number import NumberSpec
from p2pfl.products.tables.model.figures.grouping import Partition
from p2pfl.products.tables.spec.spec import Spec
from p2pfl.report.figures import SUBGROUP_COLUMNS_MAX
from p2pfl.support.units import list_text

NOT_RECORDED = "not recorded"
_CODES_MAX = 8
"""A column with more different numbers is divided into three ranges."""
_THIRD = 0.43
"""A third of a normal distribution lies so many deviations above its mean."""


def check_subgroups(table: Table, names: Sequence[str]) -> None:
    """Raises `ConfigError` unless the table's rows can be grouped by each of these columns."""
    if len(names) > SUBGROUP_COLUMNS_MAX:
        raise ConfigError(f"--subgroup names {len(names)} columns, at most {SUBGROUP_COLUMNS_MAX}")
    usable = {key: one.name for key, one in table.features.items() if isinstance(one, Scalars)}
    for name in names:
        if name_key(name) not in usable:
            raise ConfigError(
                f"--subgroup '{name}' is no column of {table.source} that the model learns from; "
                f"name one of {list_text(list(usable.values()), 20)}"
            )


def levels_of(column: Scalars, spec: Spec, rows: NDArray[np.intp]) -> tuple[list[str], Partition]:
    """The names of a column's subgroups, and the subgroup of each of these rows."""
    if isinstance(column, Categories):
        names = list(column.levels)
        codes = column.codes[rows].astype(np.intp)
    elif isinstance(column, Dates):
        days = np.floor(np.nan_to_num(column.values[rows])).astype("datetime64[D]")
        years, codes = np.unique(days.astype("datetime64[Y]"), return_inverse=True)
        names = list(map(str, years))
    else:
        names, codes = _of_numbers(column, spec, rows)
    return [*names, NOT_RECORDED], np.where(column.is_missing[rows], len(names), codes)


def level_order(level: str) -> tuple[int, float, str]:
    """Sorts the names of subgroups: numbers and ranges by value, then texts, then the missing."""
    if level.startswith("under "):
        return 0, -math.inf, level
    return int(level == NOT_RECORDED), number_of(level.partition(" ")[0]), level.casefold()


def _of_numbers(column: Numbers, spec: Spec, rows: NDArray[np.intp]) -> tuple[list[str], Partition]:
    known = column.values[~column.is_missing]
    values = np.unique(known)
    if len(values) <= _CODES_MAX:
        return [f"{value:.10g}" for value in values], np.searchsorted(values, column.values[rows])
    shared = spec.features.get(name_key(column.name))
    if isinstance(shared, NumberSpec):
        mean, deviation = shared.mean, shared.deviation
    else:
        mean, deviation = float(known.mean()), float(known.std())
    if not 0 < deviation < math.inf:
        return ["recorded"], np.zeros(len(rows), np.intp)
    digits = -math.floor(math.log10(deviation / 2))
    low, high = (round(mean + side * _THIRD * deviation, digits) for side in (-1, 1))
    names = [f"under {low:.10g}", f"{low:.10g} to under {high:.10g}", f"{high:.10g} and over"]
    return names, np.searchsorted([low, high], column.values[rows], "right")
