"""Drops a member's movement if it is so large beside the weights that it would destroy the model.

The *movement* is what the member has trained and not sent yet. It is *wild* if its norm exceeds
the expected one by more than the norm of the common weights. Expected is the previous movement, or
more if the steps were more or their learning rate higher. The author decides, since receivers that
judged for themselves would end with different models.

A script may want such steps, as in a regression from small weights to large targets. So members
announce wild movement, and keep it if most of those present have it too: at once at the start of
a run, and later if it keeps coming back.
"""

from __future__ import annotations

import math

from p2pfl.epochs.replication.handoff import Handoff
from p2pfl.epochs.rules.model.notes import Note, Wild
from p2pfl.errors import LearnerError

CURE = (
    "look for inputs or targets that are not scaled, or lower the learning rate; "
    "if that is intended, set weights inside swarm.together(), or set train.guard = false"
)
LASTING = 10
"""So many dropped updates are more than a few bad batches."""


class WildStepsError(LearnerError):
    """A member's movement is finite, but would destroy the model."""


class Guard:
    """Runs in the thread that trains.

    Args:
        is_on: if not, only movement that is not finite is dropped.
    """

    def __init__(self, handoff: Handoff, *, is_on: bool) -> None:
        self._handoff = handoff
        self._is_on = is_on
        self._wild_members: set[str] = set()
        self._keeping: set[str] = set()  # these go on with wild steps, and announce no more
        self._previous = 0.0  # the norm of the last movement that was kept
        self._rates = self._previous_rates = 0.0  # summed over the steps of a movement
        self._drops = 0
        self._has_just_dropped = False

    def on_steps(self, steps: int, rate: float) -> None:
        """Take note of steps at this learning rate."""
        self._rates += steps * rate

    def allow_next(self) -> None:
        """Let the next movement pass, since the script has set the weights on purpose."""
        self._previous = math.inf

    def clears(self, movement: float, weights: float, *, can_wait: bool) -> bool:
        """Judge by these two norms; False while that depends on the others' first steps.

        Raises:
            LearnerError: the movement must be dropped; a `WildStepsError` if it is finite.
        """
        while self._handoff.divergences:
            self._record(*self._handoff.divergences.popleft())
        if not math.isfinite(movement):
            raise LearnerError("the weights are not finite")
        growth = self._rates / self._previous_rates if self._previous_rates else 1
        is_blank, weights = weights < 1, max(weights, 1)  # those near 0 are no measure
        # Bad batches come in a row. On digits, letting the mildest of three pass cost 20 points.
        margin = weights / 2 if self._has_just_dropped else weights
        if self._is_on and movement > self._previous * max(growth, 1) + margin:
            is_intended = self._is_intended(is_blank=is_blank)
            if is_intended is None and can_wait:
                return False
            if is_intended is False:
                self._drops += 1
                self._rates, self._has_just_dropped = 0.0, True
                self._announce(Wild(is_dropped=True))
                raise WildStepsError(
                    f"the movement was {movement / weights:.3g} times the size of the weights"
                )
        self._previous, self._previous_rates = movement, self._rates
        self._rates, self._has_just_dropped = 0.0, False
        return True

    def _is_intended(self, *, is_blank: bool) -> bool | None:
        """Whether the script seems to want its wild movement; None until others have trained."""
        present, progress = self._handoff.present, self._handoff.progress
        if self._handoff.me not in self._wild_members:
            self._announce(Wild())
        is_common = 2 * len(present & self._wild_members) > len(present)
        if progress.own.batches == progress.unsent:  # its first update
            if is_common or is_blank:
                return True
            return False if any(one.batches for one in progress.others.values()) else None
        if not self._drops:  # earlier accidents excuse nothing; who is still wild says so again
            self._wild_members &= self._keeping
        if is_kept := is_common and self._drops >= LASTING:
            self._announce(Wild(is_kept=True))
        return is_kept

    def _announce(self, wild: Wild) -> None:
        self._record(self._handoff.me, wild)
        self._handoff.send(Note(wild=wild))

    def _record(self, author: str, wild: Wild) -> None:
        self._wild_members.add(author)
        if wild.is_kept:
            self._keeping.add(author)
