"""Deals named parts of the data, such as owners and tables, to the nodes, and keeps a record."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.errors import TaskError
from p2pfl.learning.partition import OWNERS, Partition
from p2pfl.learning.task import find_task
from p2pfl.learning.task.loading import owners_of
from p2pfl.scenario.spec import Scenario
from p2pfl.scenario.spec.matching import match_data
from p2pfl.scenario.spec.selectors import ByName, NameIndex, names
from p2pfl.scenario.trace import NodeData

_SOURCE = "owners()"
LATER_OWNERS = (
    f"{_SOURCE}: real nodes match names only at their start, so owners that come later shift the "
    "data in sorted order; the simulator follows them by name"
)
SEVERAL_OWNERS = (
    f"{_SOURCE}: real nodes cannot take several owners each by name, so all were dealt in sorted "
    "order; give one owner for each node, or use the simulator"
)


class Dealer:
    """Gives each node the data of its name; see `match_data`.

    Attributes:
        node_data: as in `Trace`, of the latest deal.
        notes: on the names that have not matched in it.
    """

    def __init__(self, index: NameIndex, nodes: int, without_data: Collection[int] = ()) -> None:
        self.node_data = ByName[NodeData]()
        self.notes: list[str] = []
        self._index = index
        self._nodes = nodes
        self._trainers = [at for at in range(nodes) if at not in without_data]

    @classmethod
    def of(cls, scenario: Scenario) -> Dealer:
        """The dealer for a scenario's nodes."""
        return cls(scenario.labels.indices, scenario.nodes, scenario.without_data)

    def deal(self, source: str, parts: Sequence[str], rows: Sequence[int] = ()) -> list[int]:
        """Return the index of each part's node.

        Args:
            source: where the names of the parts come from, for a note.
            rows: of each part, if they are known.
        """
        match = match_data(parts, self._index, self._nodes, self._trainers)
        nodes = [match.nodes[place] for place in range(len(parts))]
        self.notes = [f"{source}: {match.note}"] if match.note else []
        self._record(nodes, parts, rows)
        return nodes

    def places(self, owners: NDArray[Any] | None) -> NDArray[Any] | None:
        """For each sample's owner, the place of its node among those that train.

        None for owners that cannot be used, which the partition will refuse.
        """
        if (distinct := _distinct(owners)) is None:
            return None
        parts, codes, rows = distinct
        return np.searchsorted(self._trainers, self.deal(_SOURCE, parts, rows))[codes]

    def shards(self, owners: NDArray[Any] | None) -> list[int]:
        """The index of the shard that each real node has to take to get its owners.

        A real node's shard k has the sorted owners k, k + nodes, ..., so only whole shards move.
        """
        in_order = list(range(self._nodes))
        if owners is None:
            return in_order
        parts, _, rows = _distinct(owners) or ([], None, [])
        nodes = self.deal(_SOURCE, parts, rows)
        if self._index and len(parts) < self._nodes:
            self.notes.append(LATER_OWNERS)
        first = nodes[: self._nodes]
        is_whole = all(node == first[at % self._nodes] for at, node in enumerate(nodes))
        if not is_whole:
            self.notes = [SEVERAL_OWNERS]
            self._record([at % self._nodes for at in range(len(parts))], parts, rows)
            return in_order
        by_shard = [*first, *sorted(set(in_order) - set(first))]
        return [by_shard.index(node) for node in in_order]

    def _record(self, nodes: Sequence[int], parts: Sequence[str], rows: Sequence[int]) -> None:
        places: dict[int, list[int]] = {}
        for place, node in enumerate(nodes):
            places.setdefault(node, []).append(place)
        ours = names(self._nodes)
        self.node_data = ByName()
        for node, own in sorted(places.items()):
            count = sum(rows[place] for place in own) if rows else None
            self.node_data[ours[node]] = NodeData(tuple(parts[place] for place in own), count)


def owners_at_start(task: str, seed: int) -> NDArray[Any]:
    """Run a task's `owners()` for real nodes; none if that fails, as it may before data arrive."""
    try:
        owners = owners_of(find_task(task, allow_code=True, seed=seed), Partition(OWNERS))
    except TaskError:  # the nodes report it if it matters
        owners = None
    return np.zeros(0) if owners is None else owners


def _distinct(owners: NDArray[Any] | None) -> tuple[list[str], NDArray[np.intp], list[int]] | None:
    """The sorted owners, each sample's place among them, and their rows; None if unusable."""
    if owners is None or owners.ndim != 1 or not len(owners):
        return None
    try:
        values, codes, rows = np.unique(owners, return_inverse=True, return_counts=True)
    except TypeError:  # texts among numbers
        return None
    texts = [
        one.decode(errors="replace") if isinstance(one, bytes) else str(one)
        for one in values.tolist()
    ]
    return texts, codes, rows.tolist()
