"""The quadratic learner: every step in closed form."""

import numpy as np
import pytest

from p2pfl.core.parameters import read_only
from p2pfl.gossip.rules.update.momentum import QuasiGlobalMomentum
from p2pfl.learning.simulated.quadratic import Quadratic
from p2pfl.ports import Learner

TARGET = np.arange(5, dtype=np.float32)
START = np.full(5, 2, np.float32)


def test_steps_go_to_the_target_by_the_closed_form():
    made: Learner = Quadratic(TARGET, START, 0.1)
    update = made.step(read_only(START), 7, None)
    np.testing.assert_allclose(update.delta, (1 - 0.9**7) * (TARGET - START), rtol=1e-5)
    losses = [0.5 * ((0.9**k * (START - TARGET)) ** 2).sum() for k in range(7)]
    assert update.loss == pytest.approx(np.mean(losses), rel=1e-5)
    assert (update.steps, update.learning_rate) == (7, 0.1)
    assert made.layout.size == 5


def test_the_momentum_moves_the_point_where_steps_come_to_rest():
    made = Quadratic(TARGET, START, 0.5)
    momentum = np.linspace(-1, 1, 5, dtype=np.float32)
    delta = made.step(START, 60, read_only(momentum)).delta
    np.testing.assert_allclose(START + delta, TARGET - momentum, atol=1e-5)


def test_without_a_learning_rate_nothing_moves_and_momentum_stays_without_effect():
    made = Quadratic(TARGET, START, 0.0)
    momentum = QuasiGlobalMomentum(0.9)
    x = START
    for _ in range(3):
        update = made.step(read_only(x), 4, momentum.gated(True))
        assert not update.delta.any()
        assert update.learning_rate > 0
        x = x + np.float32(0.25)
        for _ in momentum.learn(x, update.learning_rate, update.steps, mixed=True):
            pass
    assert np.isfinite(momentum.drift).all()
    assert update.loss == pytest.approx(made.evaluate(START + np.float32(0.5)).loss)


def test_evaluation_is_the_loss_alone():
    evaluation = Quadratic(TARGET, START, 0.1).evaluate(START)
    assert (evaluation.loss, evaluation.accuracy, evaluation.samples) == (5.0, None, 1)
