"""Tells the steps of a lockstep's round from edits, since only steps may be added up.

An *edit* is whatever else writes to a parameter: a rollback, a clamp, a renormalisation. Members
make it alike, so their sum would overshoot, and grow from round to round. A member therefore
shortens the update of an edited parameter so that the sum comes out as the average. That keeps
bounds and masks, and asks nothing of the members that add it.

Unless the program has asked for adding, steps are averaged in the same way where their sum is
known to fail: those of an optimizer that is not like Adam, and those of a game (see
`watching/games.py`).
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Adam, AdamW

from p2pfl.learning.pytorch.edits import EditWatch
from p2pfl.learning.pytorch.optimizer import learning_rate
from p2pfl.loop.watching.contract import Contract

_AVERAGED_BELOW = 1.01


class RoundSteps:
    """What the optimizers have done in this round.

    Args:
        adds_by_default: the program has left `add_updates` open.

    Attributes:
        rates: the sum of each step's largest learning rate, as every release counts it.
    """

    def __init__(self, contract: Contract, *, adds_by_default: bool) -> None:
        self.rates = 0.0
        self._contract = contract
        self._adds_by_default = adds_by_default
        self._factor = 1.0
        self._edits: EditWatch | None = None
        contract.steps.listeners.append(self)

    def begin(self, factor: float) -> None:
        """Start a round from the present weights; `factor` is its `total_factor`."""
        self.rates, self._factor = 0.0, factor
        self._edits = EditWatch(self._contract.parameters)

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self.rates += max(learning_rate(optimizer), 0.0)
        if self._edits is not None:
            self._edits.look(self._contract.places(optimizer))

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        if self._edits is not None and (not self._adds_by_default or _bears_adding(optimizer)):
            self._edits.mark(self._contract.places(optimizer))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """A block in which the node writes the weights, which is no edit."""
        if self._edits is not None:
            self._edits.look()
        yield
        if self._edits is not None:
            self._edits.mark()

    def edited(self) -> set[int]:
        """The places of the edited parameters; where no step is ever seen, all moves are steps."""
        if self._edits is None or not self._contract.has_seen_steps:
            return set()
        self._edits.look()
        return self._edits.found()

    def shares(self, edited: Iterable[int]) -> dict[int, float]:
        """The argument of `coding.encode`."""
        if self._factor < _AVERAGED_BELOW:
            return {}
        is_game = self._adds_by_default and self._contract.games.is_game
        places = range(len(self._contract.parameters())) if is_game else edited
        return dict.fromkeys(places, 1 / self._factor)


def _bears_adding(optimizer: Any) -> bool:
    """A subclass of Adam with a `step` of its own may edit in it, as one that keeps norms does."""
    is_of_torch = inspect.unwrap(type(optimizer).step).__module__.startswith("torch.")
    if isinstance(optimizer, Adam | AdamW) and not is_of_torch:
        return False
    return all("betas" in group for group in optimizer.param_groups)
