"""What a node tells a learner while that takes a cycle's steps in another thread.

The learner looks at its `Cues` after each step, and never waits for them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

import numpy as np

from p2pfl.core.cycle.stopwatch import Stopwatch
from p2pfl.core.parameters import Vector
from p2pfl.core.parameters.parts import unit_of, units_in, units_of

Follow: TypeAlias = Callable[[slice], Vector]
"""Moves some values of the weights that the steps began with to the node's; returns their move."""


class LoopPlan(NamedTuple):
    """When a loop hands over. Its steps may last any time, so it goes by its own clock.

    Attributes:
        least_s: never sooner, unless a peer calls.
        training_s, alone_s: after so much training, in company and without.
    """

    least_s: float = 0.0
    training_s: float = 0.0
    alone_s: float = 0.0


class Cues:
    """The cues of a learner whose model has `size` shared values.

    Args:
        cpu_clock: seconds for which the calling thread has computed.

    Attributes:
        is_called: a peer's exchange waits, so the learner is to return the steps that it has.
        plan: of the present cycle, for a loop.
        follow: of the present cycle, for any other learner.
        between_steps: such a learner calls it before it looks; an emulated device waits there.
        work: runs while the learner hands over or takes flows in.
    """

    def __init__(self, size: int, cpu_clock: Callable[[], float]) -> None:
        self.is_called = False
        self.plan = LoopPlan()
        self.follow: Follow | None = None
        self.between_steps: Callable[[], None] = lambda: None
        self.work = Stopwatch(cpu_clock)
        self._size = size
        self._flows = np.zeros(units_in(size), np.int64)  # only the node writes these
        self._taken = self._flows.copy()  # and only the learner these
        self._has_flow = False

    def on_flow(self, part: bytes) -> None:
        """An exchange has changed this part of the node's weights."""
        self._flows[units_of(self._size, part)] += 1
        self._has_flow = True

    def take_flows(self) -> Callable[[slice], bool] | None:
        """Return what tells whether some values have changed since the last call, if any have."""
        if not self._has_flow:
            return None
        self._has_flow = False
        before, self._taken = self._taken, self._flows.copy()
        changed, unit = self._taken != before, unit_of(self._size)
        return lambda at: bool(changed[at.start // unit : -(-at.stop // unit)].any())
