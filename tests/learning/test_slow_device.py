"""A slower device: only time changes."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfl.core.parameters import read_only
from p2pfl.errors import LearnerError
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.learning.slow_device import SlowDevice
from p2pfl.learning.task import build_learner, find_task

START = np.zeros(3, np.float32)
INNER = Quadratic(START + 1, START, 0.1)


@pytest.mark.parametrize(("takes_s", "waits"), [(0.01, [8 * 0.24]), (0.5, [])])
def test_the_same_steps_last_as_long_as_on_the_slower_device(
    takes_s: float, waits: list[float]
) -> None:
    times, waited = iter((5.0, 5.0 + 8 * takes_s)), list[float]()
    slow = SlowDevice(INNER, 0.25, lambda: next(times), waited.append)
    update, expected = (learner.step(START, 8, None) for learner in (slow, INNER))
    np.testing.assert_array_equal(update.delta, expected.delta)
    assert update.steps == 8
    assert waited == pytest.approx(waits)
    assert slow.evaluate(slow.initial()) == INNER.evaluate(START), "which is as fast as ever"


def test_a_failed_step_raises_without_waiting() -> None:
    waited = list[float]()
    with pytest.raises(LearnerError, match="nan"):
        SlowDevice(INNER, 9.0, wait=waited.append).step(START + np.float32(np.nan), 4, None)
    assert waited == []


def test_a_call_ends_the_cycle_of_a_slow_torch_learner_after_its_present_step() -> None:
    pytest.importorskip("torch")
    waited = list[float]()

    def wait(seconds: float) -> None:
        waited.append(seconds)
        slow.cues.is_called = len(waited) >= 3

    inner = build_learner(find_task("digits"), swarm="slow", seed=0)
    slow = SlowDevice(inner, 0.25, lambda: sum(waited), wait)
    slow.cues.follow = lambda at: START
    assert slow.step(read_only(slow.initial()), 8, None).steps == 3
    assert waited == [0.25] * 3
