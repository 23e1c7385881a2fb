"""Gives Opacus's accountant the steps from before a restart, so that its epsilon covers them.

Checkpoints keep its history, and the node counts the steps. Those that the history lacks, as after
a crash, are charged at the lower noise and the higher sampling rate of then and now.
"""

from __future__ import annotations

import inspect
from itertools import groupby
from typing import Any, NamedTuple, Protocol

from numpy.typing import NDArray

from p2pfl.core.parameters import Layout
from p2pfl.ports import pack_json, unpack_json

ACCOUNTANT = "accountant"
"""The note with the history, which holds whichever weights a start takes."""


class NotingLearner(Protocol):
    """What is needed of a loop's `Learner`; its `notes` enter the checkpoints."""

    layout: Layout
    has_plain_steps: bool
    notes: dict[str, NDArray[Any]]


class _Steps(NamedTuple):
    """An entry of an accountant's `history`."""

    noise: float
    rate: float
    steps: int


class Accountant:
    """That of a private optimizer; it does nothing if the script has put in a hook of its own."""

    def __init__(self, optimizer: Any, learner: NotingLearner) -> None:
        self._optimizer = optimizer
        self._learner = learner
        self._owner: Any = None
        self._noted = 0

    def _found(self) -> tuple[Any, float] | None:
        """Return the accountant and the sampling rate, which only the optimizer's hook has."""
        try:
            names = inspect.getclosurevars(self._optimizer.step_hook).nonlocals
            owner, rate = names["self"], float(names["sample_rate"])
        except LookupError, TypeError, ValueError:
            return None
        return (owner, rate) if hasattr(owner, "get_epsilon") else None

    def charge(self, steps: int) -> int:
        """Make it know of so many steps at least, if that is possible; return how many it knows."""
        if (found := self._found()) is None:
            return 0
        self._owner, rate = found
        history = [_Steps(*one) for one in self._owner.history]
        if (known := _count(history)) >= steps:
            return known
        note = self._learner.notes.get(ACCOUNTANT)
        saved = [] if note is None else [_Steps(*one) for one in unpack_json(note)]
        history = max(history, saved, key=_count)
        now = _Steps(self._optimizer.noise_multiplier, rate, 0)
        last = history[-1] if history else now
        lacking = _Steps(min(last.noise, now.noise), max(last.rate, rate), steps - _count(history))
        history = _joined([*history, lacking])
        if self._owner.mechanism() == "gdp" and len(_joined([*history, now._replace(steps=1)])) > 1:
            return known  # it takes only one noise and one rate
        self._owner.history = [tuple(one) for one in history]
        return _count(history)

    def note(self) -> None:
        """Have checkpoints keep the history; the node's count completes its last entry."""
        history = self._owner.history if self._owner is not None else ()
        if len(history) != self._noted:
            self._noted = len(history)
            entries = [[float(noise), float(rate), int(steps)] for noise, rate, steps in history]
            self._learner.notes = {**self._learner.notes, ACCOUNTANT: pack_json(entries)}


def _count(history: list[_Steps]) -> int:
    return sum(one.steps for one in history)


def _joined(history: list[_Steps]) -> list[_Steps]:
    """Return it without empty entries, and with one for neighbours of equal noise and rate."""
    runs = groupby((one for one in history if one.steps > 0), key=lambda one: (one.noise, one.rate))
    return [_Steps(noise, rate, _count(list(alike))) for (noise, rate), alike in runs]
