"""Compares three topologies while 30 % of the nodes are away, over several seeds; needs pandas.

python compare_topologies.py
"""

import networkx as nx
import pandas as pd

from p2pfl import Scenario

NODES = 8
GRAPHS = {
    "ring": nx.cycle_graph(NODES),
    "star": nx.star_graph(NODES - 1),
    "4-regular": nx.random_regular_graph(4, NODES, seed=0),
}


def compare(seeds: int = 3, seconds: float = 3) -> pd.DataFrame:
    """Return the mean and the standard deviation of the final figures, by topology."""
    rows = []
    for name, graph in GRAPHS.items():
        scenario = Scenario(
            nodes=NODES,
            topology=graph,
            task={"name": "digits-numpy", "partition": "dirichlet:0.1"},
            churn={"mode": "on-off", "offline": 0.3, "session_s": 1, "state": "kept"},
            duration={"seconds": seconds},
        )
        for seed in range(seeds):  # a seed gives every topology the same data and absences
            figures = scenario.run(seed=seed).figures
            print(f"{name}, seed {seed}: {figures['mean_accuracy']:.3f}")
            rows.append({"topology": name, **figures})
    shown = ["mean_accuracy", "worst_tenth_accuracy", "consensus_distance"]
    return pd.DataFrame(rows).groupby("topology")[shown].agg(["mean", "std"])


if __name__ == "__main__":
    print(compare().round(3).to_string())
