"""What a trainer would do alone, and whose evaluations the swarm takes for its own.

"Every 500 steps" or "after each epoch" are other points of the run for members with other amounts
of data. So trainers that decide by scores state theirs in their seats, and all evaluate when the
largest of them would. A small site thus cannot use up a patience that was meant for the whole.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

from p2pfl.epochs.rules.plan.progress import DONE
from p2pfl.epochs.rules.plan.seats import Seat


class Timetable(NamedTuple):
    """When one trainer evaluates, in steps of its optimizer.

    Attributes:
        epoch_steps: those of one pass through its loader; 0 if passes do not matter.
        every: those between two evaluations; 0 if no count tells. It may be a fraction, since
            Lightning counts batches.
    """

    steps: int
    epoch_steps: int
    every: float

    def step_at(self, progress: int) -> int:
        """Return how many steps are done at this progress."""
        return progress * self.steps // DONE

    def point_of(self, step: int) -> int:
        """Return the least progress at which so many are."""
        return -(-step * DONE // self.steps)

    def ends_interval(self, step: int) -> bool:
        """Whether this step, from 1, completes a multiple of `every`."""
        every = Fraction(self.every).limit_denominator()
        return every > 0 and step // every > (step - 1) // every


def largest_timetable(seats: Iterable[Seat]) -> Timetable:
    """Return that of the largest member which states one."""
    return max(
        Timetable(seat.plan, seat.pass_batches, seat.meets_every)
        for seat in seats
        if seat.meets_every
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerPlan:
    """What the trainer would do alone.

    Attributes:
        steps: all optimizer steps.
        epoch_steps: those of one pass through its loader; 0 for a stream.
        is_by_epochs: `steps` follows from the length of the loader.
        position, own_steps: those of the trainer's checkpoint; 0 without one.
        decides_at: whether it decides by a score after this step of a timetable; None if never.
    """

    steps: int
    epoch_steps: int
    is_by_epochs: bool
    position: int
    own_steps: int
    timetable: Timetable
    decides_at: Callable[[Timetable, int], bool] | None

    @property
    def epochs(self) -> int:
        """The epochs that peers and the user are told; 1 unless they are whole."""
        is_whole = self.is_by_epochs and not self.steps % self.epoch_steps
        return self.steps // self.epoch_steps if is_whole else 1
