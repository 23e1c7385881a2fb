"""Gossip keeps up with plain averaging after the first seconds, on data that are hard to fit."""

from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl import NodeConfig, Scenario
from p2pfl.learning.numpy_learner import MLP
from p2pfl.node.config_checks import overruled
from p2pfl.scenario.play import play


def served_late(seed, **train):
    """Return the accuracy and the weights' norm of four nodes with two overlapping classes each."""
    rng = np.random.default_rng(seed)
    y = rng.integers(8, size=5000)
    x = (rng.normal(size=(5000, 8)) + 2 * np.eye(8)[y]).astype(np.float32)
    data = {"train_data": (x[1000:], y[1000:]), "test_data": (x[:1000], y[:1000])}
    task = SimpleNamespace(model=MLP(8, 24, 24, 8), **data)
    trace = play(
        Scenario(
            nodes=4,
            seed=seed,
            task={"name": task, "partition": "classes:2"},
            node={"train": train},
            compute={"step_s": 0.002},
            duration={"cycles": 200},
            measure={"samples": 20},
        )
    )
    weights = np.concatenate([*trace.models["n1"].values()], axis=None)
    return trace.accuracy[-10:].mean(), np.linalg.norm(weights)


@pytest.mark.extended
def test_with_few_classes_each_the_defaults_do_not_fall_behind_plain_averaging():
    (accuracy, norm), (plain, plain_norm) = served_late(0), served_late(0, momentum=0)
    assert accuracy > plain - 0.03
    assert norm < 1.5 * plain_norm


def test_the_drift_correction_comes_with_a_warning():
    (warning,) = overruled(NodeConfig(train={"drift_correction": True}))
    assert "can ruin a long run" in warning
    assert not list(overruled(NodeConfig()))
