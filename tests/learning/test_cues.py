"""Every built-in learner takes flows in between its steps, and ends its cycle when a peer calls."""

import itertools
import math
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from p2pfl.config import PrivacyConfig
from p2pfl.core.parameters import read_only
from p2pfl.core.privacy.budget import Budget
from p2pfl.core.update.base import Base
from p2pfl.gossip.rules.update.ceiling import ADAM_CEILING
from p2pfl.learning.numpy_learner import NumpyLearner
from p2pfl.learning.private.private import Mechanism
from p2pfl.learning.task import build_learner, find_task, prepare
from p2pfl.ports import with_defaults
from tests.products.tables import made_up


def numpy_task(_):
    return build_learner(find_task("digits-numpy"), swarm="cues", seed=0)


def table(folder):
    learner = made_up.learner(made_up.site(made_up.write(folder / "a.csv", made_up.patients(300))))
    kept = learner._kept_share(learner.layout.views(learner.initial()))
    learner._kept_share = lambda _: kept  # or each call of `step` would choose its decay anew
    return learner


def estimator(_, **options):
    networks = pytest.importorskip("sklearn.neural_network")
    model = partial(networks.MLPClassifier, (8,), shuffle=False, **options)
    task = replace(find_task("digits-numpy"), model=model, learning_rate=None)
    return build_learner(task, swarm="cues", seed=0)


@pytest.mark.parametrize("make", [numpy_task, table, estimator])
def test_steps_go_on_from_a_flow_until_a_call_and_their_update_leaves_the_flow_out(make, tmp_path):
    learner, twin = make(tmp_path), make(tmp_path)
    x, start, numbers = learner.initial(), Base(), itertools.count(1)
    start.weights = x.copy()
    learner.cues.follow = partial(start.follow, x)

    def after_step():
        number = next(numbers)
        learner.cues.is_called = number == 5
        if number == 2:
            x[:] *= 0.5
            learner.cues.on_flow(b"")

    learner.cues.between_steps = after_step
    update = learner.step(read_only(start.weights), 10, None)

    before = twin.step(twin.initial(), 2, None).delta
    after = twin.step(0.5 * twin.initial() + before, 3, None).delta
    assert update.steps == 5
    np.testing.assert_allclose(update.delta, before + after, atol=1e-4)


@pytest.mark.parametrize("make", [numpy_task, table, estimator])
def test_an_own_learner_that_passes_other_weights_on_gets_no_flow_into_its_update(make, tmp_path):
    class Own:
        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            return getattr(self.inner, name)

        def step(self, weights, steps, momentum):
            return self.inner.step(np.clip(weights, -5, 5), steps, momentum)

    learner, twin = with_defaults(Own(make(tmp_path))), Own(make(tmp_path))
    start = Base()
    start.weights = learner.initial()
    learner.cues.follow = partial(start.follow, 0.5 * learner.initial())
    learner.cues.on_flow(b"")

    update = learner.step(read_only(start.weights), 3, None)

    np.testing.assert_array_equal(update.delta, twin.step(twin.initial(), 3, None).delta)


def test_private_steps_take_their_whole_cycle():
    parts = prepare(find_task("digits-numpy"), "cues")
    mechanism = Mechanism(Budget(PrivacyConfig(epsilon=3)), np.random.default_rng(0).bytes)
    assert NumpyLearner(parts, parts.train, 0, mechanism).cues is None


@pytest.mark.parametrize(("passed", "steps"), [(read_only, 1), (np.copy, 3)])
def test_a_subclass_heeds_a_call_unless_it_passes_other_weights_on(passed, steps):
    class Own(NumpyLearner):
        def step(self, weights, steps, momentum):
            return super().step(passed(weights), steps, momentum)

    parts = prepare(find_task("digits-numpy"), "cues")
    learner, start = Own(parts, parts.train, 0), Base()
    start.weights = learner.initial()
    learner.cues.follow = partial(start.follow, learner.initial())
    learner.cues.is_called = True
    assert learner.step(read_only(start.weights), 3, None).steps == steps


def test_an_estimator_has_the_headroom_of_its_solver():
    assert estimator(None, learning_rate_init=ADAM_CEILING / 4).headroom == pytest.approx(4)
    assert estimator(None, solver="sgd", momentum=0).headroom == math.inf
