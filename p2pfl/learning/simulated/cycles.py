"""Batches the steps of simulated nodes that take flows in between their steps, as devices do.

A flow or a call may reach a node after any step, so nothing can be computed before its time.
Instead, steps are computed late: when one node needs its result, all cycles that are in their last
step are computed together, each with the flows that it has taken in. Where those are few, running
cycles fill the batch with the steps that they have begun. No step is ever computed twice.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.parameters import Vector
from p2pfl.learning.simulated.jobs import Job

FILLED_TO = 16
"""Running cycles fill a batch up to so many jobs; more of them cost more to copy than they save."""


class Timeline(Protocol):
    """What has happened to a cycle so far in virtual time.

    Attributes:
        last: the number of its last step, which a call may lower.
        flows: the (d,) moves that it has taken in, by the number of steps before them.
    """

    last: int
    flows: dict[int, Vector]

    def begun(self) -> int:
        """Return how many of its steps have begun, which no cue can change any more."""


class Queue(Protocol):
    """Trains jobs in batches; see `JobQueue`."""

    def put(self, job: Job) -> None:
        """Add a job to the next batch."""

    def wait(self, job: Job) -> None:
        """Return when the job is done."""


@dataclass(slots=True, eq=False)
class Cycle:
    """One node's steps, as far as they are computed.

    Attributes:
        weights: (d,) float32 after those steps.
        momentum, rows: of all planned steps, as in a `Job`.
        losses: of the computed steps.
    """

    timeline: Timeline
    weights: Vector
    momentum: Vector
    rows: NDArray[np.int64]
    losses: list[float] = field(default_factory=list)

    def job(self, until: int) -> Job:
        """Return the job that computes it up to so many steps."""
        done, flows = len(self.losses), self.timeline.flows
        due = {after - done: move for after, move in flows.items() if done <= after < until}
        return Job(self.weights, self.momentum, self.rows[done:until], due)


class RunningCycles:
    """The cycles of all nodes, in the order in which they began.

    Args:
        queue: trains their jobs.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._running: dict[Cycle, None] = {}

    @contextmanager
    def running(self, cycle: Cycle) -> Iterator[None]:
        """Let others' batches take this cycle's steps along, until it ends or its node dies."""
        self._running[cycle] = None
        try:
            yield
        finally:
            del self._running[cycle]

    def finish(self, cycle: Cycle) -> None:
        """Compute the remaining steps of a cycle that has ended; raises what training raises."""
        if len(cycle.losses) == cycle.timeline.last:
            return
        jobs = {one: one.job(until) for one, until in self._batch().items()}
        for job in jobs.values():
            self._queue.put(job)
        for one, job in jobs.items():
            self._queue.wait(job)
            one.weights = job.ended
            one.losses += job.losses.tolist()

    def _batch(self) -> dict[Cycle, int]:
        """Choose the cycles to compute, each with the step up to which."""
        ending: dict[Cycle, int] = {}
        others: list[tuple[int, Cycle]] = []
        for cycle in self._running:
            begun = cycle.timeline.begun()
            if not (waiting := begun - len(cycle.losses)):
                continue
            if begun == cycle.timeline.last:
                ending[cycle] = begun
            else:
                others.append((waiting, cycle))
        if (room := FILLED_TO - len(ending)) <= 0:
            return ending
        longest = max(last - len(cycle.losses) for cycle, last in ending.items())
        others.sort(key=lambda other: -other[0])
        along = {cycle: len(cycle.losses) + min(steps, longest) for steps, cycle in others[:room]}
        return ending | along
