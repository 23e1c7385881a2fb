"""A learner whose rate is scaled takes the steps of one that was given that rate."""

import numpy as np
import pytest

from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.task import Task, build_learner

X = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
DATA = X, X.argmax(1)


def learner_of(kind, rate):
    parts = {"model": lambda: MLP(3, 3), "learning_rate": rate}
    if kind != "numpy":
        torch = pytest.importorskip("torch", reason="torch is missing")
        schedules = torch.optim.lr_scheduler
        parts |= {"model": lambda: torch.nn.Linear(3, 3), "weight_decay": 0.1}
        parts |= {
            "sgd": {},
            "warm-up": {"optimizer": "adamw"},
            "decay": {"scheduler": lambda one: schedules.ExponentialLR(one, 0.9)},
            "one cycle": {"scheduler": lambda one: schedules.OneCycleLR(one, rate, 20)},
        }[kind]
    task = Task(name="t", train_data=lambda: DATA, test_data=lambda: DATA, **parts)
    return build_learner(task, swarm="t", seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["numpy", "sgd", "warm-up", "decay", "one cycle"])
def test_the_schedule_scales_the_new_rate_and_is_saved_without_it(kind):
    scaled, low, usual = (learner_of(kind, rate) for rate in (0.1, 0.02, 0.1))
    weights = scaled.initial()
    assert scaled.base_rate == 0.1
    scaled.scale_rate(0.2)
    ours, theirs = (one.step(weights, 4, None) for one in (scaled, low))
    np.testing.assert_allclose(ours.delta, theirs.delta, atol=1e-6)
    assert (ours.learning_rate, scaled.headroom) == pytest.approx(
        (theirs.learning_rate, low.headroom)
    )
    usual.step(weights, 4, None)
    restarted = learner_of(kind, 0.1)
    restarted.restore(scaled.state())
    scaled.scale_rate(1.0)
    later = [one.step(weights, 4, None).learning_rate for one in (usual, scaled, restarted)]
    assert later == pytest.approx([later[0]] * 3)
