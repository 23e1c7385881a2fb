"""Counts the people behind rows, since ten visits of one patient hide nobody.

Every threshold on a published figure goes through `People`. Where several columns may say whose
a row is, the one that gives the fewest people counts.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.support.records import CELL_ROWS
from p2pfl.support.units import list_text


@dataclass(frozen=True, eq=False)
class People:
    """Whose each row is.

    Attributes:
        ids: for each column that tells, (rows,) a number that is equal for one person's rows.
            Without such a column, each row is a person.
        names: of those columns.
    """

    ids: tuple[NDArray[np.uint64], ...] = ()
    names: tuple[str, ...] = ()

    def take(self, rows: NDArray[Any] | slice) -> People:
        """The people of these rows only, which are given as a mask, as indices or as a slice."""
        return People(tuple(one[rows] for one in self.ids), self.names)

    def without(self, names: Collection[str]) -> People:
        """As if these columns did not tell."""
        kept = [at for at, name in enumerate(self.names) if name not in names]
        return People(tuple(self.ids[at] for at in kept), tuple(self.names[at] for at in kept))

    def count(self, rows: NDArray[Any]) -> int:
        """The number of people in these rows, which are given as a mask or as indices."""
        size = int(np.count_nonzero(rows)) if rows.dtype == bool else len(rows)
        return min((len(np.unique(one[rows])) for one in self.ids), default=size)

    def are_enough(self, rows: NDArray[Any]) -> bool:
        """Whether a figure of these rows may be published."""
        return self.count(rows) >= CELL_ROWS

    def told(self, rows: NDArray[Any]) -> str:
        """Their number and the columns that show it, as in `4 people (by 'patient')`."""
        count = self.count(rows)
        columns = list_text([f"'{name}'" for name in self.names])
        return f"{count:,} {'person' if count == 1 else 'people'} (by {columns})"

    def shares(self, rows: int) -> NDArray[np.float64]:
        """(rows,) the part of a person that each row is.

        Unlike counts, these can be added up: no set of rows has fewer people than their sum.
        """
        parts = [1 / np.bincount(persons)[persons] for persons in self._numbers]
        return np.asarray(np.min([np.ones(rows), *parts], axis=0))

    def counts(self, codes: NDArray[Any], size: int = 0) -> NDArray[np.intp]:
        """As `numpy.bincount` of the (rows,) codes, but a person counts once for each code."""
        found = np.bincount(codes, minlength=size)
        for persons in self._numbers:
            pairs = np.unique(codes.astype(np.int64) * len(persons) + persons)
            found = np.minimum(found, np.bincount(pairs // max(len(persons), 1), None, len(found)))
        return found

    def sums(self, values: NDArray[np.float64]) -> list[NDArray[Any]]:
        """For each column that tells, the sum of the (rows,) values of each person."""
        return [np.bincount(persons, values) for persons in self._numbers]

    def numbers(self, rows: int) -> NDArray[np.intp]:
        """(rows,) each row's person from 0, by the column that gives the fewest."""
        return min(self._numbers, key=lambda one: one.max(initial=0), default=np.arange(rows))

    def first_enough(self, rows: NDArray[np.intp]) -> NDArray[np.intp]:
        """The shortest beginning of these indices that has enough people; all if none has."""
        return rows[: bisect_left(range(len(rows)), True, key=lambda n: self.are_enough(rows[:n]))]

    @cached_property
    def _numbers(self) -> list[NDArray[np.intp]]:
        """The ids as numbers below that of the rows."""
        return [np.unique(one, return_inverse=True)[1] for one in self.ids]


EACH_ROW = People()
"""Of a table in which nothing shows that rows belong together."""
