"""Measures the dip when sleepers return to an old swarm, under each staleness rule.

    python benchmarks/waking.py

Two of six simulated nodes sleep from 30 s to 40 s, or for 100 cycles, while the others learn a new
class of digits. The figure is the deepest fall of its recall at those four in the next 3 s.
Each of the ten seeds has another digit as the new class.
"""

from __future__ import annotations

import argparse
import logging
from types import SimpleNamespace

import numpy as np
from _shared.report import progress, table

from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from p2pfl.testing import Swarm

MODEL = MLP(64, 10)


def dip(rule: str, seed: int) -> float:
    """Return the points that the waking nodes lose; the seed chooses the new class."""
    (x, y), (test_x, test_y) = digits().train, digits().test
    rng, new = np.random.default_rng(seed), seed % 10
    owner, has_arrived = rng.integers(np.where(y == new, 4, 6)), y != new
    task = SimpleNamespace(
        model=lambda: MODEL,
        train_data=lambda: (x[has_arrived], y[has_arrived]),
        owners=lambda: owner[has_arrived],
        test_data=(test_x, test_y),
        reload_every_s=1,
    )
    tables = {"node": {"gossip": {"staleness_rule": rule}}, "compute": {"step_s": 0.1}}
    swarm = Swarm(task, nodes=6, partition="owners", seed=seed, **tables)

    def recall_after(seconds: float) -> float:
        swarm.run(seconds=seconds)
        models = (swarm.models[name] for name in ("n1", "n2", "n3", "n4"))
        found = [MODEL.outputs(one, test_x[test_y == new]).argmax(axis=1) for one in models]
        return 100 * float(np.mean(np.equal(found, new)))

    swarm.run(seconds=30)
    swarm.pause("n5", "n6")
    has_arrived[:] = True
    before = recall_after(10)
    swarm.heal()
    return before - min(recall_after(0.2) for _ in range(15))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=list(range(1511, 1521)))
    seeds, rows = parser.parse_args().seeds, []
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    for rule in "catch-up", "plain", "polynomial", "hinge":
        progress(rule)
        dips = [dip(rule, seed) for seed in seeds]
        rows.append({"rule": rule, "dip": float(np.mean(dips)), "worst seed": max(dips)})
    print(table(rows))


if __name__ == "__main__":
    main()
