"""How many steps a scheduler would have had in the plain script, after so many batches.

That depends on how the script accumulates gradients, which only its steps show.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction


@dataclass
class Cadence:
    """The steps that a member has taken, and the batches that it has drawn for them.

    Attributes:
        first, latest: the batches up to its first step, and up to its latest.
        later_steps, later_batches: the steps that were not the first of an epoch, and theirs.
        is_regular: all steps have had equally many batches.
        whole_epochs: how often an epoch has had as many batches as the loader.
        whole_steps: the steps in these batches.
    """

    steps: int = 0
    first: int = 0
    latest: int = 0
    later_steps: int = 0
    later_batches: int = 0
    is_regular: bool = True
    whole_epochs: int = 0
    whole_steps: int = 0

    def on_step(self, batches: int, *, opens_epoch: bool) -> None:
        """Count a step that comes so many batches after the previous one."""
        self.first = self.first or batches
        self.is_regular &= batches == self.first
        self.steps += 1
        self.latest += batches
        if not opens_epoch:
            self.later_steps += 1
            self.later_batches += batches

    def per_epoch(self, epoch_batches: int) -> Fraction:
        """The steps in an epoch of the plain script; 0 before the first step.

        A script may drop the batches that are left over, or step on them. Until it shows which,
        they count as dropped, since many schedules rise or fail beyond their end.
        """
        per_batch = Fraction(self.steps, max(self.latest, 1))
        if self.later_batches:  # `if i % 4 == 0` steps at once, and then at every fourth
            per_batch = min(per_batch, Fraction(self.later_steps, self.later_batches))
        steps = per_batch * epoch_batches
        if steps < 1:
            return steps
        if self.whole_epochs:
            return max(Fraction(math.floor(steps)), Fraction(self.whole_steps, self.whole_epochs))
        return Fraction(math.floor(steps) if self.is_regular else round(steps))
