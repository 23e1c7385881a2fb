"""Decides from the losses of successive seals that more training will bring nothing."""

from __future__ import annotations

import math

GAIN = 0.002
"""A smaller fall of the loss, as a share of the first, is no gain."""
PATIENCE_STEPS = 2000
"""Without a gain; or half of the steps before the last gain, if that is more."""
PATIENCE_SEALS = 3


class Plateau:
    """Follows the seals of one era.

    Args:
        steps: this node's count when the era's sites came together.
        era: see `Candidate.era`; -1 before the first seal.

    Attributes:
        is_reached: the loss has stopped falling.
        expected_at: when it will be reached without a further gain, at the pace of the last two
            seals; None before there are two, and while the model is at chance.
    """

    def __init__(self, steps: int, era: int = -1) -> None:
        self.era = era
        self.is_reached = False
        self.expected_at: float | None = None
        self._last: tuple[int, float] | None = None
        self._began = steps
        self._least_gain = math.nan
        self._best = math.inf
        self._gained_at = steps
        self._seals_since = 0

    def record(self, loss: float, steps: int, now: float, *, is_guessing: bool = False) -> None:
        """Take the loss of a seal, with this node's count of steps and its time.

        Args:
            is_guessing: the model is at chance, so the patience does not run yet.
        """
        if math.isnan(self._least_gain):
            self._least_gain = GAIN * abs(loss)
        self._seals_since += 1
        if is_guessing or loss < self._best - self._least_gain:
            self._best = min(loss, self._best)
            self._gained_at = steps
            self._seals_since = 0
        patience = max(PATIENCE_STEPS, (self._gained_at - self._began) / 2)
        has_waited = steps - self._gained_at >= patience
        self.is_reached = has_waited and self._seals_since >= PATIENCE_SEALS
        if is_guessing:
            self.expected_at = None
        elif self._last is not None and steps > self._last[0]:
            by_steps = math.ceil((self._gained_at + patience - steps) / (steps - self._last[0]))
            seals_left = max(by_steps, PATIENCE_SEALS - self._seals_since)
            self.expected_at = now + seals_left * (now - self._last[1])
        self._last = steps, now
