"""Whose data count how much under each rule of `train.weighting`, and what that does to the model.

    python benchmarks/weighting.py [--tables DIR] [--seeds 2] [--json] [PART ...]

objective     Member i minimises |w - e_i|^2, so the result's coordinates are the members' weights
              in what the swarm solves. The figure is the weight of the first member.
lopsided      One site has 20,000 images of Fashion-MNIST, and four have 100: of like data, or with
              the last class removed at the large site. The accuracy is that of the worst site.
wrong_labels  Two sites have 700 digits, and four have 8, half of them with random labels.
tables        Sites of unequal size, by 100 x AUC or R2 of their sealed result. It needs pandas,
              scikit-learn, and the DIR that `_shared/table_cases.py` describes.

All nodes are simulated, on seeds that were not used for tuning. Accuracies are in percent.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from _race import work
from _race.course import DEBIAN_DATA
from _shared.report import finish, progress, spread, table

from p2pfl.config import NodeConfig
from p2pfl.core.parameters import Entry, Layout, Vector
from p2pfl.learning.datasets import digits
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.learning.task import BUILT_IN, Task, build_learner
from p2pfl.ports import Learner, Update
from p2pfl.scenario.engine.observe import Recorder
from p2pfl.sim.faults import Conditions
from p2pfl.sim.world import World

Rows = list[dict[str, Any]]

RULES = "auto", "rows", "linear", "equal"
ALONE = "the largest site alone"
FIRST_SEED = 8520
STEP_S = 0.005
RARE_CLASS = 9
MEMBERS = {  # their rows, and how many times slower the first one is
    "7,500 rows beside 2,500": ([7500, 2500], 1),
    "8,000 beside four of 500": ([8000, 500, 500, 500, 500], 1),
    "10 beside 10,000": ([10, 10_000], 1),
    "one of two, 3 times slower": ([1000, 1000], 3),
    "one of two, 10 times slower": ([1000, 1000], 10),
    "8,000, 10 times slower, beside two of 1,000": ([8000, 1000, 1000], 10),
}


class Corner(Learner):
    """Descends towards the unit vector of its place."""

    evaluation_steps = None
    RATE = 0.005

    def __init__(self, place: int, rows: Sequence[int]) -> None:
        self.layout, self.samples = Layout((Entry("w", (len(rows),)),)), rows[place]
        self._target = np.eye(len(rows), dtype=np.float32)[place]

    def initial(self) -> Vector:
        return np.zeros_like(self._target)

    def step(self, weights: Vector, steps: int, momentum: Vector | None) -> Update:
        way = self._target - weights - (0 if momentum is None else momentum)
        loss = float(np.square(self._target - weights).sum())
        return Update((1 - (1 - self.RATE) ** steps) * way, steps, loss, self.RATE)


def results(
    learners: Sequence[Learner], rule: str, seed: int, seconds: float, slower: float = 1
) -> list[Vector]:
    """The model that each site has after so many seconds."""
    train = {"weighting": rule, "evaluate_every_s": seconds}
    world = World(
        seed=seed,
        names=[f"n{at}" for at in range(len(learners))],
        config=NodeConfig(train=train, status={"enabled": False}),
        learner=lambda at, _: learners[at],
        step_s=[slower * STEP_S] + [STEP_S] * (len(learners) - 1),
        jitter=0.2,
        conditions=Conditions(latency_s=0.001),
        recorder=Recorder(len(learners), lambda: world.loop.now_ns),
    )

    async def script() -> list[Vector]:
        for host in world.hosts:
            world.start(host)
        await asyncio.sleep(seconds)
        return [host.node.result().weights.copy() for host in world.hosts]

    with one_thread():
        return world.play(script)


def learners_of(task: Task, shards: Sequence[work.Rows], seed: int) -> list[Learner]:
    tasks = [replace(task, train_data=lambda own=own: own) for own in shards]
    return [build_learner(one, swarm=str(seed), seed=at) for at, one in enumerate(tasks)]


def objective(seeds: Sequence[int]) -> Rows:
    def weight(rows: list[int], slower: int, rule: str, seed: int) -> float:
        learners = [Corner(place, rows) for place in range(len(rows))]
        return fmean(x[0] for x in results(learners, rule, seed, 20, slower))

    return [
        {"member": name, "of the rows": rows[0] / sum(rows)}
        | {"of their roots": float(np.sqrt(rows[0]) / np.sqrt(rows).sum())}
        | {rule: fmean(weight(rows, slower, rule, seed) for seed in seeds) for rule in RULES}
        for name, (rows, slower) in MEMBERS.items()
    ]


def lopsided(seeds: Sequence[int]) -> Rows:
    (x, y), test = (work.images(DEBIAN_DATA, split) for split in ("train", "t10k"))
    task = work.task("perceptron", "SGD", 0.1, test)
    rare = tuple(part[test[1] == RARE_CLASS] for part in test)
    of_all, of_rare = map(
        partial(build_learner, swarm="judge", seed=0), (task, replace(task, test_data=lambda: rare))
    )

    def models(rule: str, seed: int, *, is_like: bool) -> list[Vector]:
        small, large, _ = np.split(np.random.default_rng(seed).permutation(len(y)), [400, 20_400])
        parts = [large if is_like else large[y[large] != RARE_CLASS], *np.split(small, 4)]
        if rule == ALONE:
            rule, parts = "auto", parts[:1]
        return results(learners_of(task, [(x[at], y[at]) for at in parts], seed), rule, seed, 20)

    def worst(judge: Learner, runs: list[list[Vector]]) -> str:
        return spread([100 * min(judge.evaluate(one).accuracy for one in run) for run in runs])

    rows = []
    for rule in (ALONE, *RULES):
        like, unlike = ([models(rule, s, is_like=one) for s in seeds] for one in (True, False))
        rows.append(
            {
                "rule": rule,
                "like data": worst(of_all, like),
                "a class only at the small sites": worst(of_all, unlike),
                "on that class": worst(of_rare, unlike),
            }
        )
    return rows


def wrong_labels(seeds: Sequence[int]) -> Rows:
    x, y = digits().train

    def accuracy(rule: str, seed: int) -> float:
        rng = np.random.default_rng(seed)
        parts = np.split(rng.permutation(len(y)), np.cumsum([700, 700, 8, 8, 8, 8]))[:-1]
        shards = [(x[rows], y[rows]) for rows in parts]
        for _, labels in shards[2:]:
            labels[::2] = rng.integers(10, size=len(labels) // 2)
        learners = learners_of(BUILT_IN["digits-numpy"], shards, seed)
        models = results(learners, rule, seed, 10)
        return 100 * fmean(learners[0].evaluate(one).accuracy for one in models)

    return [
        {"rule": rule, "accuracy": spread([accuracy(rule, seed) for seed in seeds])}
        for rule in RULES
    ]


def tables(data: Path, seeds: Sequence[int]) -> Rows:
    from _shared import table_cases as cases
    from tables import score, train

    rows = []
    for make in cases.adult, cases.housing:
        drawn = {seed: make(data, np.random.default_rng(seed)) for seed in seeds}
        sizes = [len(site) for site in drawn[seeds[0]].sites]
        row = {"table": make.__name__, "site sizes": f"{min(sizes):,} to {max(sizes):,}"}
        for rule in RULES:
            found = [score(one, train(one.sites, at, weighting=rule)) for at, one in drawn.items()]
            row[rule] = spread([100 * one for one in found])
        rows.append(row)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--tables", type=Path, metavar="DIR")
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments, figures = parser.parse_args(), {}
    parts = {part.__name__: part for part in (objective, lopsided, wrong_labels)}
    if arguments.tables:
        parts["tables"] = partial(tables, arguments.tables)
    if unknown := set(arguments.parts) - parts.keys():
        parser.error(f"no part '{min(unknown)}' among {', '.join(parts)}; tables needs --tables")
    for name in arguments.parts or parts:
        progress(name)
        figures[name] = parts[name](range(FIRST_SEED, FIRST_SEED + arguments.seeds))
        if not arguments.json:
            print(f"{name}\n{table(figures[name])}\n", flush=True)
    finish(figures, as_json=arguments.json, packages=["numpy"])


if __name__ == "__main__":
    main()
