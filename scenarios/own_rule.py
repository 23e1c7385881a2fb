"""Metropolis weights against p2pfl's mixing rule, on twelve made-up writers who come and go.

p2pfl sweep own_rule.py --over gossip.mixing_rule=staleness,metropolis --out rules
"""

import networkx as nx
import numpy as np

from p2pfl.core.exchange.weighting import Meeting, rule
from p2pfl.learning.numpy_learner import MLP
from p2pfl.scenario import Scenario

rng = np.random.default_rng(0)
writer = rng.integers(12, size=3000)
y = (writer + rng.integers(3, size=3000)) % 10  # each writes three of ten signs, in their own style
signs, styles = rng.normal(0, 0.7, (10, 20)), rng.normal(0, 0.2, (12, 20))
x = signs[y] + styles[writer] + rng.normal(size=(3000, 20))
learning_rate = 0.01


def model():
    """A small perceptron."""
    return MLP(20, 16, 10)


def train_data():
    """The samples of all writers."""
    return x[:2400], y[:2400]


def owners():
    """Who wrote each of them."""
    return writer[:2400]


def test_data():
    """Held-out samples of all writers."""
    return x[2400:], y[2400:]


@rule("metropolis")
def metropolis(meeting: Meeting) -> float:
    """Xiao and Boyd's weights: the busier end of a link sets its weight."""
    return 1 / (1 + max(meeting.own_degree, meeting.peer_degree))


def scenario() -> Scenario:
    """Write the graph and the trace into the working directory, and describe the run."""
    nx.write_graphml(nx.barabasi_albert_graph(12, 2, seed=0), "writers.graphml")
    arrive, leave, back = np.cumsum(rng.uniform(0, [2, 5, 3], (12, 3)), axis=1).T
    changes = [(arrive, 1), (leave, 0), (back, 1)]
    lines = [(node + 1, at[node], up) for at, up in changes for node in range(12)]
    np.savetxt("writers.csv", lines, "%g", ",", header="node,at,up", comments="")
    return Scenario(
        nodes=12,
        task={"name": __file__, "partition": "owners"},
        topology="writers.graphml",
        churn={"mode": "trace", "trace": "writers.csv", "state": "kept"},
        duration={"seconds": 10},
    )
