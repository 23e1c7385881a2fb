"""Notices scripts that decide their rates alone, or that train the same batches.

Both are seen in what the members' steps do, whichever library has caused it.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence

import numpy as np

from p2pfl.core.parameters import Vector
from p2pfl.epochs.rules.model.notes import SKETCH_SIZE, SPANS, Note, Rates
from p2pfl.epochs.rules.plan.progress import DONE

_APART = 1.5
"""A plateau schedule at least halves its rate, as a rule."""
_APART_SPANS = 3
_ROUNDING = 1e-4
"""Two machines compute one gradient more alike than this, and two batches differ by far more."""


def sketch_of(values: Vector) -> tuple[float, ...]:
    """Return a few sums of (n,) float32 with fixed signs; none unless they are finite."""
    signs = np.random.PCG64(0).random_raw(values.size)
    with np.errstate(invalid="ignore", over="ignore"):
        sums = [
            float(np.where(signs & np.uint64(1 << bit), values, -values).sum(dtype=np.float64))
            for bit in range(SKETCH_SIZE)
        ]
    return tuple(sums) if all(map(math.isfinite, sums)) else ()


class RateRecorder:
    """Sums a member's rates up, span by span."""

    def __init__(self) -> None:
        self._open: Rates | None = None

    def on_step(self, progress: int, rate: float) -> Rates | None:
        """Take a step that began at this progress; return the span before, if it has ended."""
        span, last = min(progress * SPANS // DONE, SPANS - 1), self._open
        if last is not None and last.span == span:
            self._open = Rates(span, min(last.low, rate), max(last.high, rate))
            return None
        self._open = Rates(span, rate, rate)
        return last


class Comparison:
    """The rates and first steps of all members, by key."""

    def __init__(self) -> None:
        self._rates: dict[str, dict[int, Rates]] = {}
        self._first_steps: dict[str, Sequence[float]] = {}

    def on_note(self, author: str, note: Note) -> None:
        """Take any member's note."""
        self._rates.setdefault(author, {}).update((one.span, one) for one in note.rates)
        if len(note.first_step) == SKETCH_SIZE:
            self._first_steps[author] = note.first_step

    def have_same_batches(self, one: str, other: str) -> bool:
        """Whether two members have taken the same first step."""
        first, second = self._first_steps.get(one), self._first_steps.get(other)
        return bool(first and second and math.dist(first, second) < _ROUNDING * math.hypot(*first))

    def rates_apart(self, one: str, other: str) -> tuple[Rates, Rates] | None:
        """Return the rates of two members where they have stayed apart, if they have.

        Members learn of the progress at different moments, so a rate is compared with the other's
        before and after it too.
        """
        own, theirs = (sorted(self._rates.get(key, {}).values()) for key in (one, other))
        spans = 0
        for rates in theirs:
            first, last = (bisect_left(own, (span,)) for span in (rates.span, rates.span + 1))
            if first == 0 or last == len(own):
                continue
            around = own[first - 1 : last + 1]
            low, high = min(ours.low for ours in around), max(ours.high for ours in around)
            is_apart = rates.low > _APART * high or low > _APART * rates.high
            by_rate = (own, theirs) if high < rates.low else (theirs, own)
            spans = spans + 1 if is_apart and not _is_warming_up(rates.span, *by_rate) else 0
            if spans == _APART_SPANS:
                return around[1], rates
        return None


def _is_warming_up(span: int, lower: Sequence[Rates], higher: Sequence[Rates]) -> bool:
    """Whether one member has yet to rise, from a rate that the other has had too.

    A warm-up of so many steps ends at another progress for each size of data.
    """
    so_far = [one.high for one in lower if one.span <= span]
    is_at_peak = so_far[-1] == max(so_far)
    return 2 * span < SPANS and is_at_peak and higher[0].low <= _APART * so_far[-1]
