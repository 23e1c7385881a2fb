"""Gives a script the numbers of the swarm's steps, in place of `range(count)`.

A number follows the position, so a fast member gets some twice, and a slow one skips some. But
scripts validate and save at certain numbers, the *marks*. Each member gets each of those once: the
first step, the last, every multiple of `every`, and the step before that, for `(step + 1) % every`.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import NamedTuple

from p2pfl.epochs.rules.plan.shortfall import NOTABLE
from p2pfl.errors import RunError
from p2pfl.loop.protocol import IDLE_STEPS_MAX
from p2pfl.loop.run.counter import Counter

_ACCUMULATIONS_MAX = 8
"""Fewer may be batches that the script has skipped."""


class Marks(NamedTuple):
    """The evaluation steps, which no member skips."""

    steps: int
    every: int

    def first_from(self, step: int) -> int:
        """Return the first mark that is not before a step."""
        rest = step % self.every
        return min(step - rest + self.every - 1 if rest else step, self.steps - 1)

    def count_after(self, step: int) -> int:
        """Return how many marks follow a step."""
        last, every = self.steps - 1, self.every
        between = (last - 1) // every - step // every + last // every - (step + 1) // every
        return min(max(between, 0) + 1, last - step)

    def following(self, step: int, position: int) -> int:
        """Return the number that a member gets after this one, at this position of the swarm."""
        least = step + (self.first_from(step) == step)
        return least if least == self.steps else min(max(position, least), self.first_from(least))


class Steps:
    """What `Swarm.steps` iterates over. Each turn of the script's loop is one of its `Batches`."""

    uncounted = 0

    def __init__(self, counter: Counter, every: int | None) -> None:
        self._counter = counter
        self._marks = Marks(counter.plan.batches, every or counter.plan.batches)
        self._turns = 0  # those that are not counted yet
        self._accumulations = 0
        self._idle = 0  # those since the script's latest step

    def __iter__(self) -> Generator[int]:
        counter, marks = self._counter, self._marks
        counter.begin(self)
        step = self._first()
        if 0 < counter.left <= marks.count_after(step):
            counter.lifecycle.news.warn_once(
                f"this member may take only {counter.left} more steps, too few to get each "
                "multiple of every= and the last step; give a larger every"
            )
        counter.reach(step, has_skipped=True)
        while counter.left:
            self._open(step)
            if not counter.take_batch():
                break
            yield from counter.give(step)
            if counter.is_alone or counter.lifecycle.run.quota:  # no skipped turn is made up for
                counter.count(self.take_trained())
            counter.take_silent_turn()
            counter.lifecycle.wait_while_paused()
            # a script that skips a number would skip it again
            step = marks.following(step, max(self._position(step), step + bool(self._idle)))
            if step == marks.steps or counter.is_cut_short:
                break
            if counter.lifecycle.place.was_left_out and counter.next_meeting > step:
                step = min(counter.next_meeting, marks.steps - 1)
                counter.reach(step, has_skipped=True)
        self._check_trained()
        counter.schedules.check()
        counter.move_schedules(is_in_turn=True, is_at_end=True)
        is_ahead = counter.position < marks.steps - 1
        plans = {one.plan for one in counter.lifecycle.run.progress.work.values()}
        counter.end(is_done=step == marks.steps and not (is_ahead and len(plans) > 1))

    def _position(self, step: int) -> int:
        """That of the counter, but a member with a quota keeps one batch for each mark."""
        counter = self._counter
        if counter.left <= self._marks.count_after(step):
            return self._marks.steps
        slowest = counter.lifecycle.run.progress.held_back_by
        if (
            slowest and slowest.most and not counter.lifecycle.run.quota
        ):  # it may be at a mark already
            return max(counter.position, counter.next_meeting)
        return counter.position

    def _first(self) -> int:
        """Members that begin together all get step 0, though a quick one is past it already."""
        counter = self._counter
        return 0 if counter.has_waited else min(counter.position, self._marks.steps - 1)

    def _open(self, step: int) -> None:
        counter, is_mark = self._counter, self._marks.first_from(step) == step
        counter.reach(step, may_meet=is_mark)
        counter.move_schedules()
        counter.schedules.on_batches(1)
        if is_mark:
            counter.note_trainable()
        if self._marks.every < 3 and step > counter.position + 1 + NOTABLE * self._marks.steps:
            counter.lifecycle.news.warn_once(
                "this member is ahead of the swarm, and will end the run before the others have "
                "done their part; give swarm.steps an every= of 3 or more"
            )
        if counter.activity is not None:
            counter.activity.on_batch()
        self._turns, self._idle = self._turns + 1, self._idle + 1

    def take_trained(self) -> int:
        """See `Batches`."""
        turns, self._turns = self._turns, 0
        self._accumulations += turns > 1
        if self._accumulations > _ACCUMULATIONS_MAX:
            self._counter.lifecycle.news.warn_once(
                "steps of swarm.steps often pass without swarm.step(); if gradients accumulate "
                "over them, do that within one step instead, since their numbers repeat and skip"
            )
        return turns if turns <= IDLE_STEPS_MAX else 1

    def after_shared(self) -> None:
        """See `Batches`."""
        self._idle = 0

    def _check_trained(self) -> None:
        """A member that has got to the end without training must not end the run for all."""
        counter = self._counter
        if (
            counter.is_cut_short
            or (counter.steps and self._idle <= IDLE_STEPS_MAX)
            or self._idle < 2
        ):
            return
        text = f"the last {self._idle:,} steps have passed without swarm.step() or swarm.mix()"
        if not counter.is_alone:
            raise RunError(
                f"swarm.steps: {text}, so this member leaves the run to the others; make that "
                "call after training, and start it again"
            )
        counter.lifecycle.news.warn_once(f"{text}, so they would not be shared")
