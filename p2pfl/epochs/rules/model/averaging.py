"""Makes the common running statistics the members' weighted mean, by updates that are only added.

An ordinary update moves them towards its author's by that member's share, so the latest author
counts too much. For an exact mean, each member sends a *part*: an update with nothing but

    share x (own statistics - base)

The base is the common statistics without any parts. It is the same for all members, whichever parts
have reached them, so the sum is the mean. An author's next ordinary update moves its parts into the
base, which lets a restarted member agree on the base again.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.model.common import on_grid
from p2pfl.epochs.rules.model.update import Change


class AuthorSums:
    """Keeps the sum of each author's parts."""

    def __init__(self) -> None:
        self._parts: dict[str, Vector] = {}

    def record(self, change: Change) -> None:
        """Take any member's update."""
        if change.statistics.size:
            earlier = self._parts.pop(change.entry.author, np.float32(0))
            if not change.move.size:
                self._parts[change.entry.author] = earlier + change.statistics

    def part(self, author: str, own: Vector, common: Vector, shares: Mapping[str, float]) -> Vector:
        """Return an author's next part; `common` must have all updates that were recorded."""
        base = common - sum(self._parts.get(key, np.float32(0)) for key in shares)
        share = np.float32(shares[author] / sum(shares.values()))
        return on_grid(share * (own - base) - self._parts.get(author, np.float32(0)))
