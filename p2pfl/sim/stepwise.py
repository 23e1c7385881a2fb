"""The cycle of a learner with cues, in virtual time: calls and flows reach it between two steps.

A device's learner looks at its cues after each step, in a thread of its own. Here time passes up to
the end of the step in which a cue arrives, and the steps so far are computed then, or later in a
batch. The weights are the same, and no learner is ever suspended, so it can be evaluated and saved
at any moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

import numpy as np

from p2pfl.core.cycle.cues import Cues, Follow
from p2pfl.core.parameters import Vector, chunks, read_only
from p2pfl.core.plan import Plan
from p2pfl.ports import Learner, Update
from p2pfl.sim.loop import stall_meter


class Timeline:
    """The steps of one cycle, which begin after `delay_s`.

    Args:
        cues: of its learner, which then does not look at them itself.
        size: the number of values that flows move.

    Attributes:
        last: the number of its last step, which a call may lower.
        flows: the (d,) moves that `pass_all` has taken in, by the number of steps before them.
    """

    def __init__(self, cues: Cues, size: int, steps: int, step_s: float, delay_s: float) -> None:
        assert cues.follow is not None
        self._follow: Follow = cues.follow
        cues.follow = None
        self.last = steps
        self.flows: dict[int, Vector] = {}
        self._cues = cues
        self._size = size
        self._step_s = step_s
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time() + delay_s
        self._stalled_s = stall_meter()
        self._ended = 0
        self._stop = steps

    def begun(self) -> int:
        """Return how many steps have begun, which no cue can change any more."""
        if not self._step_s:
            return self._stop
        by_clock = int((self._loop.time() - self._began - self._stalled_s()) / self._step_s)
        return min(max(by_clock, self._ended) + 1, self._stop)

    async def next_stop(self) -> int:
        """Wait for the end of the next step that a cue follows, or the last; return its number."""
        cues, reached = self._cues, self._loop.create_future()
        timer: asyncio.TimerHandle

        def end_of_stop() -> asyncio.TimerHandle:
            stalled_s = self._stalled_s()
            ends = self._began + stalled_s + self._stop * self._step_s
            return self._loop.call_at(ends, reach, stalled_s)

        def reach(foreseen_stalls_s: float) -> None:
            nonlocal timer
            if self._stalled_s() > foreseen_stalls_s:
                timer = end_of_stop()
            elif not reached.done():  # its node may have been stopped at the same instant
                reached.set_result(None)

        self._stop = self.last
        timer = end_of_stop()

        def stop_after_this_step() -> None:
            nonlocal timer
            if (step := self.begun()) < self._stop:
                self._stop = step
                timer.cancel()
                timer = end_of_stop()
            if cues.is_called:
                self.last = self._stop

        if cues.has_news:
            stop_after_this_step()
        cues.on_news = stop_after_this_step
        try:
            await reached
        finally:
            cues.on_news = None
            timer.cancel()
        self._ended = self._stop
        return self._ended

    def take_flows(self) -> Vector:
        """Move the weights that the cycle began with to the node's, and return that move, (d,)."""
        move = np.zeros(self._size, np.float32)
        if has_changed := self._cues.take_flows():
            for at in filter(has_changed, chunks(self._size)):
                move[at] = self._follow(at)
        return move

    async def pass_all(self) -> int:
        """Let the whole cycle pass, noting its `flows`; return the number of its steps."""
        while (step := await self.next_stop()) < self.last:
            self.flows[step] = self.take_flows()
        return step


class Deferring(Protocol):
    """A learner that computes its steps late, in batches with those of other nodes."""

    @property
    def can_defer(self) -> bool:
        """Whether it can do so with the next cycle."""

    def deferring(
        self, timeline: Timeline, weights: Vector, momentum: Vector | None
    ) -> AbstractContextManager[None]:
        """Within this context, `step` gives the update of the whole timeline, once that is over."""


async def take_steps(
    step: Callable[[Vector, int], Update],
    learner: Learner,
    weights: Vector,
    steps: int,
    step_s: float,
    delay_s: float,
) -> Update:
    """Take up to so many steps of `step_s` each, after `delay_s`.

    Args:
        step: calls the learner, with the weights and the number of steps.
        weights: (d,) those that the cycle began with, which `Cues.follow` moves.
    """
    assert learner.cues is not None
    timeline = Timeline(learner.cues, learner.layout.trained_size, steps, step_s, delay_s)
    ended = await timeline.next_stop()
    total = step(weights, ended)
    while ended < timeline.last:
        timeline.take_flows()
        before, ended = ended, await timeline.next_stop()
        with _ahead(learner.plan, before):
            total = _joined(total, step(read_only(weights + total.delta), ended - before))
    return total


@contextmanager
def _ahead(plan: Plan | None, steps: int) -> Iterator[None]:
    """Let a schedule count the earlier steps of this cycle."""
    if plan is None or (position := plan.position) is None:
        yield
        return
    plan.position = lambda taken: position(steps + taken)
    try:
        yield
    finally:
        plan.position = position


def _joined(first: Update, second: Update) -> Update:
    both, steps = (first, second), first.steps + second.steps
    pushes = [one.learning_rate * one.steps if one.pushed is None else one.pushed for one in both]
    return Update(
        first.delta + second.delta,
        steps,
        sum(one.loss * one.steps for one in both) / steps,
        sum(one.learning_rate * one.steps for one in both) / steps,
        pushed=sum(pushes),
    )
