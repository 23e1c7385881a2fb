"""Divides rows into groups that are large enough for their figures to be published."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pfl.support.records import CELL_ROWS

Partition: TypeAlias = NDArray[np.intp]
"""(n,) the number of each row's group, from 0."""


def by_value(values: NDArray[np.float64], parts: int, borders: Iterable[float] = ()) -> Partition:
    """Ascending groups of neighbouring values; equal values are never parted.

    Args:
        values: (n,) finite, n >= `CELL_ROWS`.
        parts: so many groups of equal size are aimed at.
        borders: values above which a group begins, if the rows allow it; the first ones first.
    """
    ordered = np.sort(values)
    parts = min(parts, len(values) // CELL_ROWS)
    quantiles = ordered[np.arange(1, parts) * len(values) // parts - 1]
    cuts = [0, len(values)]
    for cut in np.searchsorted(ordered, [*borders, *quantiles], "right").tolist():
        at = max(bisect_left(cuts, cut), 1)
        if min(cut - cuts[at - 1], cuts[at] - cut) >= CELL_ROWS:
            cuts.insert(at, cut)
    return np.searchsorted(ordered[cuts[1:-1]], values, "right")


def members(partition: Partition) -> list[NDArray[np.bool_]]:
    """For each group, (n,) whether a row is in it."""
    return [partition == group for group in range(partition.max() + 1)]


def publishable(partition: Partition, published: Sequence[Partition], most: int) -> list[int]:
    """The groups whose figures may be told, beside those of all rows and of `published` groups.

    The withheld rows can be described by subtraction, so they must pass the same test. If they do
    not, the smallest group is withheld too (complementary suppression).
    """
    counts = np.bincount(partition)
    largest = np.argsort(-counts, kind="stable")[:most].tolist()
    large = [one for one in largest if counts[one] >= CELL_ROWS]
    kept = [one for one in large if _is_safe(partition == one, published)]
    while kept and not _is_safe(~np.isin(partition, kept), published):
        kept.pop()
    return sorted(kept)


def as_published(partition: Partition, kept: Sequence[int]) -> Partition:
    """The same groups, with all withheld rows in one."""
    return np.where(np.isin(partition, kept), partition + 1, 0)


def _is_safe(is_member: NDArray[np.bool_], published: Sequence[Partition]) -> bool:
    """Whether no sum of published groups differs from these rows by only a few."""
    for partition in (np.zeros(len(is_member), np.intp), *published):
        inside = np.bincount(partition, is_member)
        if 0 < np.minimum(inside, np.bincount(partition) - inside).sum() < CELL_ROWS:
            return False
    return True
