"""How much movement the guard expects of a member in mid-run."""

from collections import deque
from types import SimpleNamespace

import pytest

from p2pfl.epochs.rules.plan.progress import Trained
from p2pfl.epochs.training.guard import Guard, WildStepsError

WEIGHTS = 10.0


def judge_second_movement(movement, steps, rate):
    """The first one had a norm of 8, from 10 steps at a rate of 0.1."""
    progress = SimpleNamespace(own=Trained(100), unsent=10)
    handoff = SimpleNamespace(
        me="a", present={"a", "b"}, progress=progress, divergences=deque(), send=lambda _: None
    )
    guard = Guard(handoff, is_on=True)
    guard.on_steps(10, 0.1)
    assert guard.clears(8, WEIGHTS, can_wait=False)
    guard.on_steps(steps, rate)
    return guard.clears(movement, WEIGHTS, can_wait=False)


@pytest.mark.parametrize(
    ("steps", "rate", "expected"), [(20, 0.1, 16), (10, 0.3, 24), (1, 0.1, 8), (10, 0.01, 8)]
)
def test_the_limit_rises_with_the_steps_and_the_rate_but_does_not_fall(steps, rate, expected):
    limit = expected + WEIGHTS
    assert judge_second_movement(limit - 0.1, steps, rate)
    with pytest.raises(WildStepsError):
        judge_second_movement(limit + 0.1, steps, rate)
