"""`measure.alone` compares each node on test rows like its own."""

from types import SimpleNamespace

import numpy as np
import pytest

from p2pfl import Scenario
from p2pfl.learning.numpy_learner import MLP
from p2pfl.scenario.output.gains import gains
from p2pfl.scenario.output.tables import summary

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(1200, 2)).astype(np.float32)
OWNERS = np.arange(1200) % 2
Y = (X[np.arange(1200), OWNERS] > 0).astype(int)
"""Each owner has a rule of its own, so a common model is worse for both."""


def trace_of(**names):
    data = {"train_data": (X[:600], Y[:600]), "test_data": (X[600:], Y[600:])}
    task = SimpleNamespace(model=MLP(2, 2), owners=OWNERS[:600], **data, **names)
    keys = {"duration": {"cycles": 20}} if "epochs" not in names else {}
    task = {"name": task, "partition": "owners"}
    return Scenario(nodes=2, task=task, measure={"alone": True}, **keys).run().trace


@pytest.mark.extended
@pytest.mark.parametrize("names", [{}, {"epochs": 5}])
def test_nodes_with_rules_of_their_own_lose_in_the_swarm(names):
    trace = trace_of(test_owners=OWNERS[600:], **names)
    assert "for 0 of 2 nodes, and worse for 2" in gains(trace, 10).verdict
    found = summary(trace, "")["gains"]["n2"]["accuracy"]
    assert found["swarm"] + found["margin"] < 0.9 < found["alone"]
    assert trace.alone < 0.8, "that figure is on all test rows, as the swarm's are"


def test_without_the_owners_of_the_test_rows_it_says_whose_they_are():
    trace = trace_of()
    assert not trace.gains
    assert "on the test rows of all nodes" in gains(trace, 10).verdict
    assert any("test_owners()" in note for note in trace.notes)
