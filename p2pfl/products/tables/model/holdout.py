"""Chooses the rows that a site keeps out of training, by a hash of each row.

The choice does not depend on the order of rows or columns. It is made once for each row, which then
keeps its side (`history.py`).

The mixing function is the finaliser of SplitMix64 (Steele, Lea, Flood, OOPSLA 2014).
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.table import Table, text_hash
from p2pfl.products.tables.spec.spec import Spec

Hashes = NDArray[np.uint64]

SHARE = 0.2
PARTS = 8
"""The number of `partial_hashes` of a row."""
_LEAST_SHARE = 0.05
_ENOUGH_ROWS = 200
_MOST_ROWS = 10_000
_FEWEST_GROUPS = 20


def usual_share(rows: int, groups: int) -> float:
    """The share to hold out: a fifth, falling to 5 % once that is 200 groups.

    It is 10,000 rows at most, unless those are fewer than 20 groups. A row by itself is a group.
    """
    most = max(_MOST_ROWS / rows, _FEWEST_GROUPS / groups)
    return min(SHARE, max(_ENOUGH_ROWS / groups, _LEAST_SHARE), most)


def row_hashes(table: Table, *, with_label: bool = False, spec: Spec | None = None) -> Hashes:
    """(rows,) a hash of each row's features; equal rows are numbered, so they differ too.

    Args:
        table: the rows.
        with_label: hash it too, as privacy needs. One row more renumbers the rows that are equal
            to it, which changes the training rows by only one if they are equal in everything.
        spec: for the same reason, the rows differ wherever it tells them apart.
    """
    hashes = _sums(table, with_label=with_label, spec=spec)
    order = np.argsort(hashes, kind="stable")
    ordered = hashes[order]
    hashes[order] += (np.arange(table.rows) - np.searchsorted(ordered, ordered)).astype(np.uint64)
    return _mix(hashes)


def pattern_hashes(table: Table) -> Hashes:
    """(rows,) as `row_hashes`, but equal rows all have the hash of the first one."""
    return _mix(_sums(table, with_label=False))


def partial_hashes(table: Table) -> NDArray[np.uint32]:
    """(rows, `PARTS`) a hash of each row's label, and then of different halves of its features.

    A column's name decides in which halves it is. So if one or two columns change, come or go,
    most likely some of these hashes stay as they were.
    """
    parts = np.zeros((PARTS, table.rows), np.uint32)
    if table.label is not None:
        parts[0] = _mix(table.label.bits()).astype(np.uint32)
    for key, column in table.features.items():
        name = text_hash(key)
        cells = _mix(column.bits() ^ np.uint64(name)).astype(np.uint32)
        cells[column.is_missing] = 0
        for part in range(1, PARTS):
            if name >> part & 1:
                parts[part] += cells
    return parts.T


def shuffled(hashes: Hashes) -> NDArray[np.intp]:
    """An order of these rows that is the same for the same rows, and unlike it for any others."""
    return np.argsort(_mix(np.bitwise_xor(hashes, hashes.sum(), dtype=np.uint64)))


def with_labels(table: Table, hashes: Hashes) -> Hashes:
    """The rows' hashes, changed by their label too, so that a corrected label is noticed."""
    return hashes if table.label is None else hashes ^ _mix(table.label.bits())


def is_held_out(hashes: Hashes, share: float) -> NDArray[np.bool_]:
    """(rows,) true for about that share of the rows."""
    return np.less(hashes, np.uint64(share * 2.0**64))


def _sums(table: Table, *, with_label: bool, spec: Spec | None = None) -> Hashes:
    columns = dict(table.features)
    if with_label and table.label is not None:
        columns[""] = table.label
    hashes = np.zeros(table.rows, np.uint64)
    specs = spec.features if spec else {}
    for key, column in columns.items():
        cells = specs[key].bits(column) if key in specs else column.bits()
        cells ^= np.uint64(text_hash(key))
        np.add(hashes, _mix(cells), out=hashes, where=~column.is_missing)
    return hashes


def _mix(bits: Hashes) -> Hashes:
    """Scramble in place."""
    bits ^= bits >> np.uint64(30)
    bits *= np.uint64(0xBF58476D1CE4E5B9)
    bits ^= bits >> np.uint64(27)
    bits *= np.uint64(0x94D049BB133111EB)
    bits ^= bits >> np.uint64(31)
    return bits
