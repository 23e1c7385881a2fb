"""A ceiling on what the swarm's momentum makes of the user's learning rate.

A momentum of beta lengthens steps up to 1 / (1 - beta) times. A user's rate is often near the
highest that the model can bear, and training collapses at several times that rate. So the momentum
lifts a rate only up to the ceiling of its optimizer, and never lowers one:

    beta <= max(1 - 1 / headroom, 0)        headroom = ceiling / the highest rate so far

The ceilings are for losses of the usual scale; `benchmarks/harm.py --mode long` tests them. Plain
SGD needs none, since `trust.py` bounds it. That does not suffice for an optimizer with a momentum
of its own, whose updates grow too smoothly to count as spikes.
"""

from __future__ import annotations

import math

from p2pfl.core.update.schedule import SharedSchedule

SGD_CEILING = 0.4
"""Of rate / (1 - momentum), which is how far SGD moves for a steady gradient of 1."""
ADAM_CEILING = 0.03
"""Of the rate of Adam and RMSprop, which is how far they move for any steady gradient."""


def sgd_headroom(rate: float, momentum: float) -> float:
    """Return how many times this rate fits under the ceiling; infinite without a momentum."""
    return SGD_CEILING * (1 - momentum) / rate if rate > 0 and momentum > 0 else math.inf


def adam_headroom(rate: float, momentum: float = 0.0) -> float:
    """The same for Adam, and for RMSprop, whose `momentum` lengthens its steps as that of SGD."""
    return ADAM_CEILING * (1 - momentum) / rate if rate > 0 else math.inf


class Ceiling:
    """Keeps the headroom of a schedule's highest rate, so that momentum does not undo its decay.

    Attributes:
        headroom: infinite for an optimizer without a ceiling.
    """

    def __init__(self) -> None:
        self.headroom = math.inf
        self._peak = 0.0

    def on_update(self, headroom: float, schedule: SharedSchedule) -> None:
        """Record the headroom of an update's steps, after `schedule` has recorded their rate."""
        # The peak is new in a warm-up, with another optimizer, and after a restart. There it may
        # lie above the present rate, since the checkpoint keeps it.
        if schedule.peak != self._peak and schedule.rate > 0:
            self._peak = schedule.peak
            self.headroom = headroom * schedule.rate / schedule.peak
        self.headroom = min(self.headroom, headroom)

    @property
    def beta_max(self) -> float:
        """The highest beta that keeps the steps under the ceiling."""
        return 1 - 1 / max(self.headroom, 1.0)
