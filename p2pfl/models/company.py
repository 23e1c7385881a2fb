"""Whose data a node's model has had the time to learn.

A model names a member as soon as they have mixed, and for long knows only what it learnt before.
So a member counts once the model has trained with it for as many steps as it did without it, or
for `SETTLING_STEPS`.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.core.generations import steps_of
from p2pfl.core.results.provenance import SETTLING_STEPS, Provenance


class Company:
    """Follows the descriptions of a node's present model.

    Args:
        settled: the ids that count from the start.

    Attributes:
        settled, unsettled: the ids of the contributors that count, and of those that do not.
    """

    def __init__(self, settled: Iterable[str] = ()) -> None:
        self.settled: frozenset[str] = frozenset()
        self.unsettled: frozenset[str] = frozenset()
        self._counts_from = dict.fromkeys(settled, 0)  # by id, in the model's steps
        self._steps = 0

    def observe(self, present: Provenance) -> None:
        """Take the model as it is now."""
        steps = steps_of(present.age)
        if steps < self._steps:  # an earlier model was restored
            self._counts_from.clear()
        self._steps = steps
        for node in present.contributors:
            if present.has_drifted:
                self._counts_from[node] = steps + min(present.steps_apart, steps, SETTLING_STEPS)
            else:
                self._counts_from.setdefault(node, steps + min(steps, SETTLING_STEPS))
        contributors = frozenset(present.contributors)
        self.settled = frozenset(one for one in contributors if self._counts_from[one] <= steps)
        self.unsettled = contributors - self.settled
