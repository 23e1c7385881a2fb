"""Turns the rows of a table into the inputs of its model: those of each column, side by side."""

from __future__ import annotations

from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.numpy_learner import Floats
from p2pfl.products.tables.columns.table import Table
from p2pfl.products.tables.spec.spec import Spec

Buckets = NDArray[np.int32]
"""(n, columns that have buckets) the place of each row's buckets among all."""


def blocks(spec: Spec) -> list[slice]:
    """Where the inputs of each column lie."""
    ends = accumulate((column.width for column in spec.columns), initial=0)
    return [slice(start, end) for start, end in pairwise(ends)]


def bucket_blocks(spec: Spec) -> dict[str, slice]:
    """Where the buckets of each column that has some lie among all, by the column's key."""
    counts = {key: one.bucket_count for key, one in spec.features.items() if one.bucket_count}
    ends = pairwise(accumulate(counts.values(), initial=0))
    return {key: slice(start, end) for key, (start, end) in zip(counts, ends, strict=True)}


def sparse_groups(spec: Spec) -> list[slice]:
    """Where the inputs lie whose weights decay as a group."""
    return [
        slice(block.start + group.start, block.start + group.stop)
        for column, block in zip(spec.columns, blocks(spec), strict=True)
        if (group := column.sparse_group) is not None
    ]


class Encoder:
    """Encodes the rows of one table on demand, since all inputs at once may not fit in memory.

    Args:
        spec: how.
        table: has the spec's kinds; a column that it lacks is missing in every row.

    Attributes:
        buckets: of all rows.
    """

    def __init__(self, spec: Spec, table: Table) -> None:
        self._blocks = blocks(spec)
        self.inputs = self._blocks[-1].stop
        specs = spec.features
        columns = {
            key: table.features.get(key) or one.empty(table.rows) for key, one in specs.items()
        }
        self._columns = [specs[key].encoder(column) for key, column in columns.items()]
        places = bucket_blocks(spec)
        self.buckets: Buckets = np.empty((table.rows, len(places)), np.int32)
        for at, (key, block) in enumerate(places.items()):
            self.buckets[:, at] = block.start + specs[key].bucket_of(columns[key])

    def encode(self, rows: NDArray[np.intp]) -> Floats:
        """(n,) row indices -> (n, inputs)."""
        inputs = np.zeros((len(rows), self.inputs), np.float32)
        for column, block in zip(self._columns, self._blocks, strict=True):
            column.fill(inputs[:, block], rows)
        return inputs
