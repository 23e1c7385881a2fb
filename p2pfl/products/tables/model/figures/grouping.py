"""Divides rows into groups that are large enough for their figures to be published."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.products.tables.columns.people import EACH_ROW, People
from p2pfl.support.records import CELL_ROWS

type Partition = NDArray[np.intp]
"""(n,) the number of each row's group, from 0."""


def by_value(
    values: NDArray[np.float64],
    parts: int,
    borders: Iterable[float] = (),
    people: People = EACH_ROW,
) -> Partition:
    """Ascending groups of neighbouring values; equal values are never parted.

    Args:
        values: (n,) finite, and of `CELL_ROWS` people or more.
        parts: so many groups of equal size are aimed at.
        borders: values above which a group begins, if the rows allow it; the first ones first.
    """
    order = np.argsort(values)
    ordered = values[order]
    parts = min(parts, len(values) // CELL_ROWS)
    quantiles = ordered[np.arange(1, parts) * len(values) // parts - 1]
    cuts = [0, len(values)]
    for cut in np.searchsorted(ordered, [*borders, *quantiles], "right").tolist():
        at = max(bisect_left(cuts, cut), 1)
        if all(map(people.are_enough, (order[cuts[at - 1] : cut], order[cut : cuts[at]]))):
            cuts.insert(at, cut)
    return np.searchsorted(ordered[cuts[1:-1]], values, "right")


def members(partition: Partition) -> list[NDArray[np.bool_]]:
    """For each group, (n,) whether a row is in it."""
    return [partition == group for group in range(partition.max() + 1)]


def publishable(
    partition: Partition, published: Sequence[Partition], most: int, people: People = EACH_ROW
) -> list[int]:
    """The groups whose figures may be told, beside those of all rows and of `published` groups.

    The withheld rows can be described by subtraction, so they must pass the same test. If they do
    not, the smallest group is withheld too (complementary suppression).
    """
    counts = np.bincount(partition)
    largest = np.argsort(-counts, kind="stable")[:most].tolist()
    large = [one for one in largest if people.are_enough(partition == one)]
    kept = [one for one in large if _is_safe(partition == one, published, people)]
    while kept and not _is_safe(~np.isin(partition, kept), published, people):
        kept.pop()
    return sorted(kept)


def as_published(partition: Partition, kept: Sequence[int]) -> Partition:
    """The same groups, with all withheld rows in one."""
    return np.where(np.isin(partition, kept), partition + 1, 0)


def _is_safe(is_member: NDArray[np.bool_], published: Sequence[Partition], people: People) -> bool:
    """Whether no sum of published groups differs from these rows by only a few people."""
    for partition in (np.zeros(len(is_member), np.intp), *published):
        groups = int(partition.max()) + 1
        sides = people.counts(2 * partition + is_member, 2 * groups).reshape(-1, 2)
        differing = is_member == sides.argmin(axis=1)[partition]
        if 0 < people.count(differing) < CELL_ROWS:
            return False
    return True
