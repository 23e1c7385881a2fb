"""The learner of a task file heeds its cues between two steps."""

from functools import partial

import numpy as np
import pytest

from p2pfl.core.parameters import read_only
from p2pfl.core.update.base import Base
from tests.learning.pytorch.test_learner import learner


def in_a_cycle():
    """A learner, the node's weights, and those that its steps begin with."""
    made = learner()
    x, start = made.initial(), Base(made.initial())
    made.cues.follow = partial(start.follow, x)
    return made, x, read_only(start.weights)


@pytest.mark.parametrize(("is_called", "steps"), [(False, 5), (True, 1)])
def test_a_called_learner_returns_the_steps_that_it_has(is_called, steps):
    made, x, start = in_a_cycle()
    made.cues.is_called = is_called
    drift = np.ones_like(x)
    update = made.step(start, 5, drift)
    assert update.steps == steps
    assert update.pushed == pytest.approx(steps * update.learning_rate)
    np.testing.assert_array_equal(update.delta, learner().step(x, steps, drift).delta)


def test_a_flow_reaches_the_next_step_and_is_not_handed_back():
    (made, x, start), twin = in_a_cycle(), learner()
    first = twin.step(x, 1, None).delta
    x += 0.5
    second = twin.step(x + first, 1, None).delta
    made.cues.on_flow(b"")
    np.testing.assert_allclose(made.step(start, 2, None).delta, first + second, atol=1e-6)
