"""Finds columns that give the label away, such as the treatment that follows a diagnosis.

Rows are sorted by the column. If neighbours then nearly always have the same label, the column
alone predicts it. That is one nearest neighbour, each row left out of its own prediction, so a
column does not look good merely by having many values.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.columns.table import Categories, Numbers, Scalars, Table

_SAMPLE_ROWS = 10_000
_EVIDENCE_MIN = 10
"""Neighbours that would differ by chance; with fewer, a clean split may be luck."""

_LEFT_OVER = {"category": 0.05, "number": 0.01}
"""Share of the label's variation that a leak leaves unexplained, at most."""


def leaking(table: Table) -> list[str]:
    """Return the names of the features that alone predict the label almost without error."""
    if table.label is None:
        return []
    # shuffled, as a file that is sorted by its label would make every constant column a leak
    rows = np.random.default_rng(0).choice(table.rows, min(table.rows, _SAMPLE_ROWS), replace=False)
    label = table.label.take(rows)
    columns = [column for column in table.features.values() if isinstance(column, Scalars)]
    return [column.name for column in columns if _leaks(column.take(rows), label)]


def _leaks(column: Scalars, label: Numbers | Categories) -> bool:
    values = (
        column.codes if isinstance(column, Categories) else np.nan_to_num(column.values, nan=np.inf)
    )
    order = np.argsort(values, kind="stable")
    is_tie = values[order[:-1]] == values[order[1:]]
    has_groups = 2 * is_tie.sum() >= len(order)
    if isinstance(column, Categories) and not has_groups:
        return False
    pairs = np.flatnonzero(is_tie) if has_groups else np.arange(len(is_tie))
    first = order[pairs]
    second = order[pairs + 1]
    if isinstance(label, Numbers):
        return _explains_quantity(label.values, first, second)
    shares = label.counts / len(order)
    by_chance = len(pairs) * (1 - np.square(shares).sum())
    differing = int((label.codes[first] != label.codes[second]).sum())
    borders = 0 if has_groups else np.count_nonzero(shares) - 1
    is_clean = differing - borders <= _LEFT_OVER["category"] * by_chance
    return bool(by_chance >= _EVIDENCE_MIN and is_clean)


def _explains_quantity(
    values: NDArray[np.float64], first: NDArray[np.intp], second: NDArray[np.intp]
) -> bool:
    if len(first) < 2 * _EVIDENCE_MIN:
        return False
    ranks = np.searchsorted(np.sort(values), values)
    left_over = np.square(ranks[first] - ranks[second]).mean() / 2
    return bool(left_over < _LEFT_OVER["number"] * ranks.var())
