"""Compares the members of a lockstep by the terms of its rounds, which every release states."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfl.core.mismatch import Rate, unequal_rates, unequal_updates
from p2pfl.lockstep.rules.notes import RoundPlan, Term

_ROUNDING = 1.001
_ROUNDS = 3
"""Updates must differ in so many rounds in a row, since one may hold an edit or a hard batch."""


class RoundComparison:
    """Follows the rates and the updates of a run; see `core/mismatch.py`."""

    def __init__(self) -> None:
        self._told: set[str] = set()
        self._peaks: dict[int, float] = {}
        self._unequal_rounds = 0

    def on_round(self, plan: RoundPlan, terms: Sequence[Term], norms: Sequence[float]) -> list[str]:
        """Take the terms with the norms of their updates, and return the new warnings."""
        rates, lengths = [], []
        for term, norm in zip(terms, norms, strict=True):
            update, name = term.update, plan.seats[term.seat].name
            if term.is_stand_in or not (update.steps and update.rates):
                continue
            rate, peak = update.rates / update.steps, self._peaks.get(term.seat, 0.0)
            self._peaks[term.seat] = max(peak, rate)
            if rate <= _ROUNDING * peak:
                rates.append(Rate(name, rate, peak))
            lengths.append((norm / update.rates, name))
        found, of_updates = unequal_rates(rates), unequal_updates(lengths)
        self._unequal_rounds = self._unequal_rounds + 1 if of_updates else 0
        if self._unequal_rounds >= _ROUNDS and not found:
            found = of_updates
        new = [text for key, text in found.items() if key not in self._told]
        self._told.update(found)
        return new
