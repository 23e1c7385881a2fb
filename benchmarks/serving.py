"""How good is the model that an endless swarm serves, and how soon does it follow new data?

    python benchmarks/serving.py                          all cases, about ten minutes of CPU
    python benchmarks/serving.py drift --against main     the same seeds at another commit too
    python benchmarks/serving.py --search 30 --from 100   random cases, each with its own seed

Three simulated devices have 150 rows each, and hold out others. All figures are of further rows,
which no device has. With unchanged data, "below best" is how far the served model is below the best
mean that the swarm has had: in points of accuracy, or in percent of the loss. When data arrive,
"seconds" is the time until every device serves a model that has learnt them.

The search draws a task, like or unlike data, the size of the test data, and one event. "below mean"
is how far the served models end below the devices' means, and "changes" counts how often a device
has changed the name of its served model. Weighted classes are scored by their balanced accuracy,
and a ranking by its recall, both in points.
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
_RARE, _RARE_WEIGHT = 8, 9.0
_SEARCH_S, _SEARCH_STEP_S = 40, 0.05
_CONFIG = {"status": {"enabled": True}, "seal": True, "train": {"cycle_target_s": 0.25}}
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
    churn: str = ""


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


def drawn_case(seed: int) -> Case:
    rng = np.random.default_rng(seed)
    model = str(rng.choice(["classes"] * 4 + ["weighted", "quantity", "text", "ranking"]))
    event = str(rng.choice(["", "", "row", "class", "drift", "join", "sleep", "restart"]))
    is_churn = event in ("join", "sleep", "restart")
    return Case(
        model,
        noise=float(rng.choice([0, 0.3, 0.3])),
        test_rows=(int(rng.choice([15, 120, 120])),) * DEVICES,
        is_lopsided=bool(rng.random() < 0.4),
        arrival="" if is_churn or not event else event if model == "classes" else "row",
        test_follows=bool(rng.random() < 0.5),
        churn=event * is_churn,
    )


def all_rows(model: str, rng: np.random.Generator) -> Rows:
    if model in ("text", "ranking"):  # sentences of a random Markov chain
        following = rng.dirichlet(np.full(_WORDS, 0.1), _WORDS).cumsum(1)
        words = [rng.integers(_WORDS, size=1800)]
        for _ in range(4):
            words.append((following[words[-1]] < rng.random((1800, 1))).sum(1).clip(0, _WORDS - 1))
        text = np.stack(words, 1)
        return (text[:, :-1], text[:, 1:]) if model == "text" else (text[:, 0], text[:, 1])
    x, y = map(np.concatenate, zip(digits().train, digits().test, strict=True))
    order = rng.permutation(len(y))
    if model == "quantity":
        return x[order], (y[order, None] / 3 + rng.normal(0, 1, (len(y), 1))).astype(np.float32)
    return x[order], (y[order] == _RARE).astype(int) if model == "weighted" else y[order]


def task_of(model: str) -> dict[str, Any]:
    if model == "classes":
        return {"model": MLP(64, 128, 10), "learning_rate": 0.2}
    import torch
    from torch import nn

    def text_loss(logits: Any, words: Any) -> Any:
        return nn.functional.cross_entropy(logits.flatten(0, 1), words.flatten())

    def recall(scores: Any, items: Any) -> dict[str, float]:
        above = scores > scores[np.arange(len(items)), items][:, None]
        return {"recall": float((above.sum(1) < 5).mean())}

    def balanced(logits: Any, labels: Any) -> dict[str, float]:
        is_right = logits.argmax(1) == labels
        return {"balanced": float(np.mean([is_right[labels == k].mean() for k in set(labels)]))}

    def build() -> nn.Module:
        if model in ("text", "ranking"):
            return nn.Sequential(nn.Embedding(_WORDS, 32), nn.Linear(32, _WORDS))
        made = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 1 + is_weighted))
        if is_weighted:  # as the usual recipe has it, the bias starts at the rare class's share
            made[2].bias.data = torch.tensor([0, -math.log(_RARE_WEIGHT)])
        return made

    is_weighted = model == "weighted"
    weighted_loss = nn.CrossEntropyLoss(torch.tensor([1, _RARE_WEIGHT]))
    of_model: dict[str, dict[str, Any]] = {
        "text": {"loss": text_loss},
        "quantity": {"loss": nn.functional.mse_loss},
        "weighted": {"loss": weighted_loss, "metrics": balanced},
        "ranking": {"metrics": recall, "monitor": ("recall", "max")},
    }
    return of_model[model] | {
        "model": build,
        "optimizer": lambda parameters: torch.optim.Adam(parameters, lr=3e-3, fused=True),
    }


def learner_of(seed: int, **names: Any) -> Learner:
    task = replace(task_in_memory(SimpleNamespace(**names)), is_embedded=True)
    return build_learner(task, swarm=f"serving {seed}", seed=seed)


class Data:
    """The devices' rows; at the arrival, the first gets the nines, or all labels shift by one."""

    def __init__(self, case: Case, seed: int, *, is_searched: bool) -> None:
        self.has_arrived = False
        self._case, rng = case, np.random.default_rng(seed)
        self._x, self._y = x, y = all_rows(case.model, rng)
        self._labels = y
        # what makes the data of a lopsided case differ
        self._kinds = y if case.model == "classes" else x.reshape(len(x), -1).argmax(1)
        if case.model in ("text", "ranking"):
            self._kinds = x.reshape(len(x), -1)[:, 0]
        if case.model == "classes":
            is_wrong = (rng.random(len(y)) < case.noise) & ((y < 9) | (case.arrival != "class"))
            self._labels = np.where(is_wrong, rng.integers(9, size=len(y)), y)
        judged = np.arange(2 * DEVICES * ROWS, len(y))
        if case.arrival == "class" and not is_searched:
            judged = judged[y[judged] == 9]
        self.judged = x[judged], (y[judged] + 1) % 10 if case.arrival == "drift" else y[judged]

    def rows(self, device: int, *, is_test: bool) -> Rows:
        case, y = self._case, self._y
        part = np.arange(DEVICES * ROWS) + is_test * DEVICES * ROWS
        at = part[device::DEVICES]
        if case.is_lopsided:
            at = part[self._kinds[part] % DEVICES == device]
        at = at[: case.test_rows[device]] if is_test else at
        is_new = self.has_arrived and (case.test_follows or not is_test)
        if case.arrival == "class":
            at = np.append(at[y[at] < 9], part[y[part] == 9][: len(y) * (is_new and device == 0)])
        if case.arrival == "row" and not (is_new and device == 0):
            at = at[:-1]
        labels = (y if is_test else self._labels)[at]
        return self._x[at], (labels + 1) % 10 if is_new and case.arrival == "drift" else labels


class _NoRecorder:
    def record(self, place: int, event: object) -> None: ...
    def on_down(self, place: int) -> None: ...
    def on_resume(self, place: int) -> None: ...


def run(name: str | None, seed: int) -> dict[str, float]:
    """Return the figures of one run; without a name, the case is drawn."""
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    case = CASES[name] if name else drawn_case(seed)
    data, task = Data(case, seed, is_searched=not name), task_of(case.model)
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
        step_s=[STEP_S if name else _SEARCH_STEP_S] * DEVICES,
        jitter=0.1,
        recorder=_NoRecorder(),
    )
    figures: dict[str, float] = {}

    def figure(weights: Any) -> float:
        found = judge.evaluate(weights.copy())
        if case.model in ("text", "quantity"):
            return -100 * math.log(found.loss)
        return 100 * (found.metrics.get("balanced") or found.metrics.get("recall", found.accuracy))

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

    async def disturb(second: int) -> None:
        last = world.hosts[-1]
        data.has_arrived = second >= ARRIVAL_S
        if second == ARRIVAL_S and case.churn == "join":
            world.start(last)
        elif second == ARRIVAL_S and case.churn == "sleep":
            world.sleep(last)
        elif second == ARRIVAL_S + 10 and case.churn == "sleep":
            world.resume(last)
        elif second == ARRIVAL_S and case.churn == "restart":
            for host in world.hosts:
                await world.stop(host)
            for host in world.hosts:
                world.start(host)

    async def searched() -> None:
        best, names = -math.inf, []
        for second in range(_SEARCH_S):
            await disturb(second)
            await asyncio.sleep(1)
            nodes = [host.node for host in world.hosts if host.node]
            mean = np.mean([figure(node.keeper.present()) for node in nodes])
            best = max(best, mean)
            names.append([node.result(sealed=False).name for node in nodes[:2]])
        figures["below mean"] = mean - np.mean(served())
        figures["below best"] = math.nan if case.arrival else best - np.mean(served())
        figures["changes"] = (np.array(names[2:]) != np.array(names[1:-1])).sum(0).max()

    async def script() -> None:
        for host in world.hosts[: DEVICES - (case.churn == "join")]:
            world.start(host)
        if name is None:
            await searched()
        else:
            await (with_arrival() if case.arrival else with_unchanged_data())

    with one_thread():
        world.play(script)
    return figures


def search(seeds: range, commits: list[str | None]) -> None:
    rows = []
    for commit in commits:
        with checked_out(commit) as package:
            for seed in seeds:
                case = drawn_case(seed)
                follows = " and test" * bool(case.arrival and case.test_follows)
                row = {
                    "seed": seed,
                    "commit": commit or "this",
                    "task": case.model + ", noisy" * (case.model == "classes" and case.noise > 0),
                    "data": "unlike" if case.is_lopsided else "like",
                    "test rows": case.test_rows[0],
                    "event": case.churn or case.arrival + follows,
                    **{k: round(float(v), 1) for k, v in package.call(run, None, seed).items()},
                }
                progress(" ".join(map(str, row.values())))
                rows.append(row)
    print(table(rows))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    parser.add_argument("--against", metavar="COMMIT", help="also run the package of this commit")
    parser.add_argument("--search", type=int, metavar="N", help="draw so many cases instead")
    parser.add_argument("--from", dest="first", type=int, default=1, help="the first one's seed")
    arguments = parser.parse_args()
    commits = list(dict.fromkeys([None, arguments.against]))
    if arguments.search:
        search(range(arguments.first, arguments.first + arguments.search), commits)
        return
    if unknown := set(arguments.cases) - CASES.keys():
        parser.error(f"no case '{min(unknown)}', there are {', '.join(CASES)}")
    rows: dict[bool, list[dict[str, Any]]] = {}
    for commit in commits:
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
