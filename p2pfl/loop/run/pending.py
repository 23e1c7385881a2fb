"""The batches that a program has drawn since its latest step, and which of them it learns from."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class Pending:
    """Each step begins a new one.

    Attributes:
        drawn: all of them.
        uncounted: those that are not in the progress yet.
        applied: those that an optimizer has used, without a call of `Swarm.step`.
        accumulated: those in the gradients.
        unused: the latest ones, which have added nothing to either.
        is_in_hand: the program is still at work on the latest.
    """

    drawn: int = 0
    uncounted: int = 0
    applied: int = 0
    accumulated: int = 0
    unused: int = 0
    is_in_hand: bool = False

    @property
    def trained(self) -> int:
        """Those that a step would stand for now."""
        return min(self.applied + self.accumulated + self.is_in_hand, self.uncounted)

    def after_batch(self, accumulated: int) -> None:
        """The program has asked for the next batch, and its gradients hold so many."""
        self.unused = 0 if accumulated > self.accumulated else self.unused + 1
        self.accumulated, self.is_in_hand = accumulated, False

    def apply(self) -> None:
        """An optimizer has used the gradients, with the batch in hand."""
        self.applied = self.trained
        self.accumulated = self.unused = 0
        self.is_in_hand = False

    def clear(self) -> None:
        """None of them is left to count."""
        self.uncounted = self.applied = self.accumulated = 0
