"""Counts the rows of a table that a site has trained on.

A site recognises a row by its values, so in a table with few of them other cases match too. How
many do is estimated from the same table with each column shuffled.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from p2pfl.products.tables.columns.table import Table
from p2pfl.products.tables.model.history import RowHistory

_SHUFFLED_ROWS = 2000
_SHUFFLES_MAX = 20
_NEGLIGIBLE_SHARE = 0.01
"""So few rows hardly move a score, and columns that go together match more often than shuffled."""


@dataclass(frozen=True)
class Overlap:
    """How many of so many rows equal a row of training, and how many other cases would."""

    rows: int
    matches: int
    by_chance: float

    @property
    def is_clear(self) -> bool:
        """Whether clearly more rows match than chance explains."""
        deviation = math.sqrt(self.by_chance * (1 - self.by_chance / self.rows))
        return self.matches - self.by_chance > 3 * deviation + _NEGLIGIBLE_SHARE * self.rows


def overlap(history: RowHistory, table: Table) -> Overlap:
    """Compare a table with the rows that a site has trained on."""
    matches = int(history.was_trained(table).sum())
    if not matches or len(table.features) < 2:  # one shuffled column makes no new rows
        return Overlap(table.rows, matches, 0.0)
    rng = np.random.default_rng(0)
    counts = []
    for _ in range(min(math.ceil(_SHUFFLED_ROWS / table.rows), _SHUFFLES_MAX)):
        shuffled = table.take(rng.permutation(table.rows))  # the label's order is recognised too
        columns = table.features.items()
        features = {key: column.take(rng.permutation(table.rows)) for key, column in columns}
        counts.append(history.was_trained(replace(shuffled, features=features)).sum())
    return Overlap(table.rows, matches, float(np.mean(counts)))
