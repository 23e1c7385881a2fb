"""Finds columns that give the label away, such as the treatment that follows a diagnosis.

Rows are sorted by the column. If neighbours then nearly always have the same label, the column
alone predicts it. That is one nearest neighbour, each row left out of its own prediction, so a
column does not look good merely by having many values.

A column may also give only a part of the label away, as the kind of a failure does: one of its
values then always comes with the same class, far too often for chance.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.table import Categories, Numbers, Scalars, Table
from p2pfl.support import shell
from p2pfl.support.readers.grid import quoted

_SAMPLE_ROWS = 10_000
_EVIDENCE_MIN = 10
"""Neighbours that would differ by chance; with fewer, a clean split may be luck."""

_LEFT_OVER = {"category": 0.05, "number": 0.01}
"""Share of the label's variation that a leak leaves unexplained, at most."""

_COUNTED_ROWS = 50_000
_GROUPS_MIN = 50
_WARNINGS_MAX = 10
_CODES_MAX = 12
"""Numbers with so few values are looked at one by one."""
_PURITY = 0.98
_CHANCE_MAX = 1e-9
_COVERED_SHARE = 0.05
"""A value that implies a class is in so many of the rows of that class, at least."""
_CLASS_SHARE_MAX = 0.6
"""That a value implies the usual class is common: no child has had a stroke."""


def leak_warnings(table: Table) -> list[str]:
    """Return a sentence for each feature that gives the label away; for the first ones of many."""
    return [
        f"column {quoted(name)} {seen}; if it is not known before the label is, "
        f"give --ignore {shell.quote(name)}"
        for name, seen in leaking(table).items()
    ][:_WARNINGS_MAX]


def leaking(table: Table) -> dict[str, str]:
    """The features that give the label away, with what was seen; that may quote their values."""
    if table.label is None:
        return {}
    # shuffled, as a file that is sorted by its label would make every constant column a leak
    count = min(table.rows, _COUNTED_ROWS)
    rows = np.random.default_rng(0).choice(table.rows, count, replace=False)
    label = table.label.take(rows)
    few = _unrelated(table, rows)[:_SAMPLE_ROWS]
    found = {}
    for whole in table.features.values():
        if not isinstance(whole, Scalars):
            continue
        column = whole.take(rows)
        seen = ""
        if _leaks(column.take(few), label.take(few)):
            seen = "alone predicts the label almost without error"
        elif isinstance(label, Categories):
            seen = _implication(column, label)
        if seen:
            found[column.name] = seen
    return found


def _unrelated(table: Table, rows: NDArray[np.intp]) -> NDArray[np.intp]:
    """The places among `rows` of one row of each group: a patient's height finds the patient."""
    if not table.groups or len(table.groups[0].sizes) < _GROUPS_MIN:
        return np.arange(len(rows))
    bits = table.groups[0].bits[rows]
    return np.union1d(np.unique(bits, return_index=True)[1], np.flatnonzero(bits == 0))


def _implication(column: Scalars, label: Categories) -> str:
    """Say which value of a column implies a class; empty if none does."""
    classes = label.counts
    for codes, meanings in _partitions(column):
        pairs, counts = np.unique(codes * len(classes) + label.codes, return_counts=True)
        values, implied = np.divmod(pairs, len(classes))
        totals = np.bincount(codes)[values]
        shares = classes[implied] / len(codes)
        is_pure = (counts >= _PURITY * totals) & (shares <= _CLASS_SHARE_MAX)
        is_unlikely = counts * np.log(shares) < math.log(_CHANCE_MAX)
        is_notable = counts >= np.maximum(_COVERED_SHARE * classes[implied], _EVIDENCE_MIN)
        if (found := np.flatnonzero(is_pure & is_unlikely & is_notable)).size:
            at = found[counts[found].argmax()]
            return (
                f"implies the label: where it {meanings[values[at]]}, that is "
                f"{quoted(label.levels[implied[at]])} in {counts[at]:,} of {totals[at]:,} rows"
            )
    return ""


def _partitions(column: Scalars) -> list[tuple[NDArray[np.intp], list[str]]]:
    """Ways to sort the rows: (rows,) a code for each, and what each code says of the column."""
    gaps = column.is_missing.astype(np.intp), ["has a value", "is missing"]
    if isinstance(column, Categories):
        levels = ["is missing", *(f"is {quoted(level)}" for level in column.levels)]
        return [(column.codes.astype(np.intp) + 1, levels), gaps]
    values = np.unique(column.values)
    found = [gaps] if column.is_missing.any() else []
    if isinstance(column, Numbers) and len(values) <= _CODES_MAX:
        found.append((np.searchsorted(values, column.values), [f"is {one:g}" for one in values]))
    if isinstance(column, Numbers) and 0 in values:
        found.append(((np.abs(column.values) > 0).astype(np.intp), ["is 0", "is not 0"]))
    return found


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
