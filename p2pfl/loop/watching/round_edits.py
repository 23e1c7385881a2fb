"""Tells which changes of a round may be added up, and which must be averaged.

An *edit* is whatever writes to a parameter besides its optimizer: a rollback, a clamp, a
renormalisation. Members make it alike, so their sum would overshoot, and grow from round to round.
Their average keeps bounds and masks. A parameter stays edited for the rest of the run, since a sum
would also overshoot a bound that no member has reached in this round.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Adam, AdamW

from p2pfl.learning.pytorch.edits import EditWatch
from p2pfl.learning.pytorch.optimizer import unwrapped
from p2pfl.loop.watching.contract import Contract


class RoundEdits:
    """A `StepListener` for a loop in rounds."""

    def __init__(self, contract: Contract) -> None:
        self._contract = contract
        self._edits = EditWatch(contract.parameters)
        contract.steps.listeners.append(self)

    def begin(self) -> None:
        """Start from the present weights, and forget the edits so far."""
        self._edits = EditWatch(self._contract.parameters)

    def before_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self._edits.look(self._contract.places(optimizer))

    def after_step(self, optimizer: Any) -> None:
        """See `StepListener`."""
        self._edits.mark(self._contract.places(optimizer))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """A block in which the node writes the weights, which is no edit."""
        self._edits.look()
        yield
        self._edits.mark()

    def edited(self) -> set[int]:
        """The places of the edited parameters; where no step is ever seen, all moves are steps."""
        if not self._contract.has_seen_steps:
            return set()
        self._edits.look()
        return self._edits.found()

    @property
    def bears_adding(self) -> bool:
        """Whether all optimizers are like Adam, and play no game (`games.py`)."""
        optimizers = map(unwrapped, self._contract.optimizers())
        return not self._contract.games.is_game and all(map(_is_like_adam, optimizers))


def _is_like_adam(optimizer: Any) -> bool:
    """A subclass of Adam with a `step` of its own may edit in it, as one that keeps norms does."""
    is_of_torch = inspect.unwrap(type(optimizer).step).__module__.startswith("torch.")
    if isinstance(optimizer, Adam | AdamW) and not is_of_torch:
        return False
    return all("betas" in group for group in optimizer.param_groups)
