"""Metropolis weights against p2pfl's mixing rule, on twelve made-up writers who come and go.

p2pfl sweep own_rule.py --over gossip.mixing_rule=staleness,metropolis --out rules
"""

import networkx as nx
import numpy as np

from p2pfl.core.exchange.weighting import rule
from p2pfl.learning.numpy_learner import MLP
from p2pfl.scenario import Scenario

rng = np.random.default_rng(0)
writer = rng.integers(12, size=3000)
y = (writer + rng.integers(3, size=3000)) % 10  # each writes three of ten signs, in their own style
x = rng.normal(rng.normal(0, 0.7, (10, 20))[y] + rng.normal(0, 0.2, (12, 20))[writer])

model = lambda: MLP(20, 16, 10)
train_data = lambda: (x[:2400], y[:2400])
test_data = lambda: (x[2400:], y[2400:])
owners = lambda: writer[:2400]


@rule("metropolis")
def metropolis(meeting):
    return 1 / (1 + max(meeting.own_degree, meeting.peer_degree))


def scenario():
    nx.write_graphml(nx.barabasi_albert_graph(12, 2, seed=0), "writers.graphml")
    times = rng.uniform(0, [2, 5, 3], (12, 3)).cumsum(axis=1)  # each arrives, leaves and returns
    lines = [(node + 1, at, turn != 1) for (node, turn), at in np.ndenumerate(times)]
    np.savetxt("writers.csv", lines, "%g", ",", header="node,at,up", comments="")
    return Scenario(
        nodes=12,
        task={"name": __file__, "partition": "owners", "learning_rate": 0.01},
        topology="writers.graphml",
        node={"repair_topology": False},  # a study of this very graph
        churn={"mode": "trace", "trace": "writers.csv", "state": "kept"},
        duration={"seconds": 10},
    )
