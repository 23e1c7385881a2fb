"""What a node tells a learner while that takes a cycle's steps in another thread.

The learner looks at its `Cues` after each step, and never waits for them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.core.durations import Stopwatch
from p2pfl.core.parameters import Vector, chunks
from p2pfl.core.parameters.parts import unit_of, units_in, units_of

type Follow = Callable[[slice], Vector]
"""Moves some values of the weights that the steps began with to the node's; returns their move."""
type Move = Callable[[Follow, Callable[[slice], bool]], None]
"""Adds to a learner's weights what `Follow` returns, for the slices that have changed."""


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
        plan: of the present cycle, for a loop.
        follow: of the present cycle, for any other learner.
        between_steps: such a learner calls it before it looks; an emulated device waits there.
        work: runs while the learner hands over or takes flows in.
        on_news: is told of each call and flow, so that a simulator need not look after each step.
        zeros: the learner's one answer: the shared values that its training leaves at zero.
    """

    def __init__(self, size: int, cpu_clock: Callable[[], float]) -> None:
        self.on_news: Callable[[], None] | None = None
        self.zeros: list[slice] = []
        self.plan = LoopPlan()
        self.follow: Follow | None = None
        self.between_steps: Callable[[], None] = lambda: None
        self.work = Stopwatch(cpu_clock)
        self._size = size
        self._flows = np.zeros(units_in(size), np.int64)  # only the node writes these
        self._taken = self._flows.copy()  # and only the learner these
        self._has_flow = False
        self._is_called = False

    @property
    def is_called(self) -> bool:
        """A peer's exchange waits, so the learner is to return the steps that it has."""
        return self._is_called

    @is_called.setter
    def is_called(self, is_called: bool) -> None:
        self._is_called = is_called
        if is_called and self.on_news is not None:
            self.on_news()

    @property
    def has_news(self) -> bool:
        """Whether a call or a flow waits for the learner."""
        return self._is_called or self._has_flow

    def on_flow(self, part: bytes) -> None:
        """An exchange has changed this part of the node's weights."""
        self._flows[units_of(self._size, part)] += 1
        self._has_flow = True
        if self.on_news is not None:
            self.on_news()

    def heed(self, move: Move) -> bool:
        """Take in the flows that have arrived since a task's last step; False to end its cycle."""
        if self.follow is None:  # no node is running these steps, or a simulator looks instead
            return True
        self.between_steps()
        if not self.is_called and (has_changed := self.take_flows()):
            with self.work:
                move(self.follow, has_changed)
        return not self.is_called

    def take_flows(self) -> Callable[[slice], bool] | None:
        """Return what tells whether some values have changed since the last call, if any have."""
        if not self._has_flow:
            return None
        self._has_flow = False
        before, self._taken = self._taken, self._flows.copy()
        changed, unit = self._taken != before, unit_of(self._size)
        return lambda at: bool(changed[at.start // unit : -(-at.stop // unit)].any())


def cues_for(cues: Cues | None, start: Vector) -> Cues | None:
    """Return the cues for steps from these weights; None unless they are the node's, read-only."""
    # A subclass or a wrapper may pass a copy to a built-in `step`. Flows would not move that copy,
    # and so they would end up in the update.
    return None if isinstance(start, np.ndarray) and start.flags.writeable else cues


def heeding(cues: Cues | None, weights: Vector) -> Callable[[], bool] | None:
    """Return `Cues.heed` for steps that change these (d,) weights in place; None without cues."""
    return None if cues is None else partial(cues.heed, partial(_move, weights))


def _move(weights: Vector, follow: Follow, has_changed: Callable[[slice], bool]) -> None:
    for at in filter(has_changed, chunks(weights.size)):
        weights[at] += follow(at)
