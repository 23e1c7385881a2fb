"""Which schedules count as learning rates that stay apart."""

import pytest

from p2pfl.epochs.rules.collectives.comparison import Comparison, RateRecorder
from p2pfl.epochs.rules.model.notes import Note
from p2pfl.epochs.rules.plan.progress import DONE

SCHEDULES = {
    "a plateau of its own": (lambda rank, step, own: 0.5 ** (rank * (step > 30)), True),
    "a decay by own steps": (lambda rank, step, own: 0.97**own, True),
    "warm-ups to other rates": (lambda rank, step, own: min(own / 10, 1) * 0.3**rank, True),
    "a linear warm-up": (lambda rank, step, own: min(own / 25, 1), False),
    "a constant warm-up": (lambda rank, step, own: 0.1 if own < 15 else 1, False),
    "a common decay": (lambda rank, step, own: min(step / 25, 1) * (1 - step / 100) ** 2, False),
    "common stairs": (lambda rank, step, own: 0.1 ** (step // 30), False),
    "common restarts": (lambda rank, step, own: 1 - step % 7 / 7, False),
}


@pytest.mark.parametrize(("rate", "is_apart"), SCHEDULES.values(), ids=SCHEDULES)
def test_only_rates_that_stay_apart_are_found(rate, is_apart):
    """The run has 100 steps for each of two members, and the first is three times as fast."""
    comparison = Comparison()
    for rank, (name, steps) in enumerate({"a": 150, "b": 50}.items()):
        recorder = RateRecorder()
        for own in range(steps):
            if span := recorder.on_step(DONE * own // steps, rate(rank, 100 * own // steps, own)):
                comparison.on_note(name, Note(rates=(span,)))
    assert [bool(comparison.rates_apart(*pair)) for pair in ("ab", "ba")] == [is_apart] * 2
