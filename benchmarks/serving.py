"""How good is the model that an endless swarm serves, and how soon does it follow new data?

    python benchmarks/serving.py                          all cases, about ten minutes of CPU
    python benchmarks/serving.py drift --against main     the same seeds at another commit too

Three simulated devices have 150 rows each, and hold out others. All figures are of further rows,
which no device has. With unchanged data, "below best" is how far the served model is below the best
mean that the swarm has had: in points of accuracy, or in percent of the loss. When data arrive,
"seconds" is the time until every device serves a model that has learnt them.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import math
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from _shared.commit import checked_out
from _shared.report import progress, table

from p2pfl.config import NodeConfig
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.learning.task import build_learner
from p2pfl.learning.task.task_loader import task_in_memory
from p2pfl.ports import Learner
from p2pfl.sim.world import World

DEVICES, ROWS = 3, 150
STEP_S = 0.02
ARRIVAL_S, SECONDS = 20, 60
SEEDS = range(7001, 7004)
_SAMPLE_S = 0.25
_LEARNT = 0.6
_WORDS = 60
_CONFIG = {"status": {"enabled": True}, "train": {"cycle_target_s": 0.25}}
"""Shorter cycles would cost the simulation several times the CPU."""

type Rows = tuple[Any, Any]


class Case(NamedTuple):
    """`noise` is the share of wrong training labels, which makes the model overfit."""

    model: str = "classes"
    noise: float = 0.3
    test_rows: tuple[int, ...] = (120, 120, 120)
    is_lopsided: bool = False
    arrival: str = ""
    test_follows: bool = True


CASES = {
    "classes": Case(),
    "small-test": Case(test_rows=(170, 170, 10)),
    "lopsided": Case(is_lopsided=True),
    "lopsided-clean": Case(noise=0, is_lopsided=True),
    "quantity": Case("quantity"),
    "text": Case("text"),
    "class": Case(noise=0, arrival="class"),
    "drift": Case(noise=0, arrival="drift"),
    "class-overfitted": Case(arrival="class"),
    "drift-overfitted": Case(arrival="drift"),
    "class-old-test": Case(arrival="class", test_follows=False),
    "drift-old-test": Case(arrival="drift", test_follows=False),
}


def all_rows(model: str, rng: np.random.Generator) -> Rows:
    if model == "text":  # sentences of a random Markov chain
        following = rng.dirichlet(np.full(_WORDS, 0.1), _WORDS).cumsum(1)
        words = [rng.integers(_WORDS, size=1800)]
        for _ in range(4):
            words.append((following[words[-1]] < rng.random((1800, 1))).sum(1).clip(0, _WORDS - 1))
        text = np.stack(words, 1)
        return text[:, :-1], text[:, 1:]
    x, y = map(np.concatenate, zip(digits().train, digits().test, strict=True))
    order = rng.permutation(len(y))
    if model == "quantity":
        return x[order], (y[order, None] / 3 + rng.normal(0, 1, (len(y), 1))).astype(np.float32)
    return x[order], y[order]


def task_of(model: str) -> dict[str, Any]:
    if model == "classes":
        return {"model": MLP(64, 128, 10), "learning_rate": 0.2}
    import torch
    from torch import nn

    def text_loss(logits: Any, words: Any) -> Any:
        return nn.functional.cross_entropy(logits.flatten(0, 1), words.flatten())

    def build() -> nn.Module:
        if model == "text":
            return nn.Sequential(nn.Embedding(_WORDS, 32), nn.Linear(32, _WORDS))
        return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 1))

    return {
        "model": build,
        "loss": text_loss if model == "text" else nn.functional.mse_loss,
        "optimizer": lambda parameters: torch.optim.Adam(parameters, lr=3e-3),
    }


def learner_of(seed: int, **names: Any) -> Learner:
    task = replace(task_in_memory(SimpleNamespace(**names)), is_embedded=True)
    return build_learner(task, swarm=f"serving {seed}", seed=seed)


class Data:
    """The devices' rows; at the arrival, the first gets the nines, or all labels shift by one."""

    def __init__(self, case: Case, seed: int) -> None:
        self.has_arrived = False
        self._case, rng = case, np.random.default_rng(seed)
        self._x, self._y = x, y = all_rows(case.model, rng)
        self._labels = y
        if case.model == "classes":
            is_wrong = (rng.random(len(y)) < case.noise) & ((y < 9) | (case.arrival != "class"))
            self._labels = np.where(is_wrong, rng.integers(9, size=len(y)), y)
        judged = np.arange(2 * DEVICES * ROWS, len(y))
        if case.arrival == "class":
            judged = judged[y[judged] == 9]
        self.judged = x[judged], (y[judged] + 1) % 10 if case.arrival == "drift" else y[judged]

    def rows(self, device: int, *, is_test: bool) -> Rows:
        case, y = self._case, self._y
        part = np.arange(DEVICES * ROWS) + is_test * DEVICES * ROWS
        at = part[device::DEVICES]
        if case.is_lopsided:
            at = part[y[part] % DEVICES == device]
        at = at[: case.test_rows[device]] if is_test else at
        is_new = self.has_arrived and (case.test_follows or not is_test)
        if case.arrival == "class":
            at = np.append(at[y[at] < 9], part[y[part] == 9][: len(y) * (is_new and device == 0)])
        labels = (y if is_test else self._labels)[at]
        return self._x[at], (labels + 1) % 10 if is_new and case.arrival == "drift" else labels


class _NoRecorder:
    def record(self, place: int, event: object) -> None: ...
    def on_down(self, place: int) -> None: ...
    def on_resume(self, place: int) -> None: ...


def run(name: str, seed: int) -> dict[str, float]:
    """Return the figures of one run."""
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    case = CASES[name]
    data, task = Data(case, seed), task_of(case.model)
    judge = learner_of(seed, train_data=data.judged, test_data=data.judged, **task)

    def learner(place: int, _: int) -> Learner:
        return learner_of(
            seed,
            train_data=lambda: data.rows(place, is_test=False),
            test_data=lambda: data.rows(place, is_test=True),
            reload_every_s=1,
            **task,
        )

    world = World(
        seed=seed,
        names=[f"n{place}" for place in range(DEVICES)],
        config=NodeConfig.model_validate(_CONFIG),
        learner=learner,
        step_s=[STEP_S] * DEVICES,
        jitter=0.1,
        recorder=_NoRecorder(),
    )
    figures: dict[str, float] = {}

    def figure(weights: Any) -> float:
        found = judge.evaluate(weights.copy())
        return 100 * (found.accuracy if case.model == "classes" else -math.log(found.loss))

    def served() -> list[float]:
        return [figure(host.node.result(sealed=False).weights) for host in world.hosts]

    async def with_unchanged_data() -> None:
        best, gaps = -math.inf, []
        for _ in range(SECONDS // 2):
            await asyncio.sleep(2)
            best = max(best, np.mean([figure(host.node.keeper.present()) for host in world.hosts]))
            gaps.append(best - np.array(served()))
        figures["below best"] = np.mean(gaps[-1])
        figures["worst device"] = np.max(gaps[-1])
        figures["worst moment"] = np.mean(gaps, axis=1).max()
        figures["resting"] = sum(host.node.rest.pause_s(SECONDS) > 0 for host in world.hosts)

    async def with_arrival() -> None:
        await asyncio.sleep(ARRIVAL_S)
        data.has_arrived, figures["seconds"] = True, math.inf
        while world.loop.time() < 2 * ARRIVAL_S:
            await asyncio.sleep(_SAMPLE_S)
            if figures["seconds"] == math.inf and min(served()) >= 100 * _LEARNT:
                figures["seconds"] = world.loop.time() - ARRIVAL_S
        figures["accuracy at the end"] = min(served())

    async def script() -> None:
        for host in world.hosts:
            world.start(host)
        await (with_arrival() if case.arrival else with_unchanged_data())

    with one_thread():
        world.play(script)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    parser.add_argument("--against", metavar="COMMIT", help="also run the package of this commit")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"no case '{min(unknown)}', there are {', '.join(CASES)}")
    rows: dict[bool, list[dict[str, Any]]] = {}
    for commit in dict.fromkeys([None, arguments.against]):
        with checked_out(commit) as package:
            for name in arguments.cases or CASES:
                progress(name)
                runs = [package.call(run, name, seed) for seed in arguments.seeds]
                means = {
                    key: round(float(np.mean([one[key] for one in runs])), 1) for key in runs[0]
                }
                row = {"case": name, "commit": commit or "this", **means}
                rows.setdefault(bool(CASES[name].arrival), []).append(row)
    print(*map(table, rows.values()), sep="\n\n")


if __name__ == "__main__":
    main()
