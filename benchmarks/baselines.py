"""Default gossip against AD-PSGD and FedAvg, on a ring and an exponential graph.

Ten simulated nodes have two classes of Fashion-MNIST (14 x 14) each. They train for 3 s with plain
SGD at a constant rate, in steps of 5 ms on 16 samples. Each row doubles or halves its rate until
that gains nothing on the tuning seed, and is then run on three other seeds. A reference with
a number of steps takes so many for each exchange or round, and so sends the default's bytes.
Only our gossip loses steps to the CPU time of its exchanges.

    own      accuracy of the nodes' own models, or of FedAvg's, over the last tenth of the run
    served   accuracy of the models that the nodes hand out at the end

The parts are `shallow`, `deep`, `one_byte` and `long`. In `one_byte`, FedAvg trains the shallow
network and rounds its changes to int8, with the default's bytes and with twice as many.
`long` trains the deep network for 60 s at the default rate of 0.1, on the
exponential graph, and also by plain averaging, which is our gossip without its update rule. They
need Debian's dataset-fashion-mnist.
"""

from __future__ import annotations

import gzip
from contextlib import closing
from functools import cache
from statistics import fmean
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from _race.course import DEBIAN_DATA
from _shared.report import progress, run_parts, spread
from _shared.results import best_rate, resumable
from _shared.rounding import in_one_byte

from p2pfl import Scenario
from p2pfl.errors import LearnerError
from p2pfl.learning.numpy_learner import MLP
from p2pfl.learning.simulated.batched import TEST_ROWS
from p2pfl.scenario.play import play
from p2pfl.scenario.sim_engine.learners import Learners

NODES, SECONDS = 10, 3
TUNING_SEED, SEEDS = 0, (1221, 1222, 1223)
STEP_S = 0.005
SHALLOW, DEEP = MLP(196, 64, 10), MLP(196, 64, 64, 64, 64, 10)


class Method(NamedTuple):
    """A row's way to train, and for a reference its steps for each exchange or round."""

    name: str
    local_steps: float = 1

    @property
    def node_keys(self) -> dict[str, Any]:
        if self == DEFAULT or self.name == ONE_BYTE:
            return {}
        if self == PLAIN:
            return {"train": {"momentum": 0}}
        return {"preset": "ad-psgd", "train": {"steps_max": self.local_steps}}

    def __str__(self) -> str:
        return self.name if self.local_steps == 1 else f"{self.name}, {self.local_steps:.3g} steps"


DEFAULT, PLAIN = Method("default"), Method("plain averaging")
AD_PSGD, FEDAVG, ONE_BYTE = "AD-PSGD", "FedAvg", "FedAvg in int8"


class Outcome(NamedTuple):
    """Accuracies in per cent, and the steps and the megabytes for each node."""

    own: float
    served: float
    steps: float
    megabytes: float


@cache
def fashion(split: str) -> tuple[np.ndarray, np.ndarray]:
    def read(name: str, offset: int) -> np.ndarray:
        raw = gzip.decompress((DEBIAN_DATA / f"{split}-{name}-ubyte.gz").read_bytes())
        return np.frombuffer(raw, np.uint8, offset=offset)

    x = read("images-idx3", 16).reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4), dtype=np.float32)
    return (x.reshape(-1, 196) - 73) / 85, read("labels-idx1", 8).astype(np.int64)


@cache
def run(
    model: MLP, method: Method, topology: str, seed: int, rate: float, seconds: float = SECONDS
) -> Outcome:
    """FedAvg takes the steps of a swarm without momentum, which bears the same rates."""
    progress(f"{method}, {topology}, seed {seed}, rate {rate:g}")
    x, y = (values[:TEST_ROWS] for values in fashion("t10k"))
    task = SimpleNamespace(model=model, train_data=fashion("train"), test_data=(x, y))
    server = {"fedavg": True, "fedavg_steps": method.local_steps} if method.name == FEDAVG else {}
    scenario = Scenario(
        nodes=NODES,
        seed=seed,
        topology=topology,
        task={"name": task, "partition": "classes:2", "learning_rate": rate},
        node=method.node_keys,
        compute={"overhead": int(method in (DEFAULT, PLAIN))},
        duration={"seconds": seconds},
        measure={"model": "own", "samples": 20, **server},
    )
    if method.name == ONE_BYTE:
        return rounded_fedavg(scenario, model, method.local_steps)
    trace = play(scenario)
    late, steps = trace.times > 0.89 * seconds, trace.steps / NODES
    if server:
        curve = 100 * np.nan_to_num(trace.baselines["fedavg"])
        sent = exchange_bytes(model) * steps / method.local_steps
        return Outcome(curve[late].mean(), curve[-1], steps, sent / 1e6)
    with np.errstate(all="ignore"):  # the search tries rates that diverge
        served = np.mean([model.outputs(one, x).argmax(1) == y for one in trace.models.values()])
    own = np.nan_to_num(trace.accuracy[late]).mean()
    return Outcome(100 * own, 100 * served, steps, trace.sent[-1].mean() / 1e6)


def rounded_fedavg(scenario: Scenario, model: MLP, local_steps: float) -> Outcome:
    """Run FedAvg on the scenario's shards; nodes and server send changes at one byte a weight."""

    def sent(change: np.ndarray) -> np.ndarray:
        arrays = model.layout.arrays(change).values()
        return np.concatenate(list(map(in_one_byte, arrays)), axis=None)

    steps, scores = round(scenario.duration.seconds / STEP_S), []
    rounds = np.array_split(range(steps), round(steps / local_steps))
    with closing(Learners(scenario)) as learners, np.errstate(all="ignore"):
        nodes = [learners.create(index, 0) for index in range(NODES)]
        weights, rows = nodes[0].initial(), np.float32([node.samples for node in nodes])
        for taken in rounds:
            try:
                changes = [sent(node.step(weights, len(taken), None).delta) for node in nodes]
            except LearnerError:  # the search tries rates that diverge
                return Outcome(0, 0, steps, 0)
            weights = weights + sent(np.average(changes, 0, rows))
            if taken[-1] > 0.89 * steps:
                scores.append(100 * nodes[0].evaluate(weights).accuracy)
    return Outcome(fmean(scores), scores[-1], steps, len(rounds) * 2 * model.layout.size / 1e6)


def exchange_bytes(model: MLP) -> int:
    """Return what a reference sends for a node's exchange or round: a float32 model each way."""
    return 2 * 4 * model.layout.size


def with_equal_bytes(name: str, model: MLP, megabytes: float, seconds: float = SECONDS) -> Method:
    """Return the reference whose nodes each send about that much."""
    exchanges = 1e6 * megabytes / exchange_bytes(model)
    return Method(name, round(seconds / STEP_S / exchanges))


def tuned_row(model: MLP, method: Method, topology: str) -> dict[str, Any]:
    first = 0.00625 if method == DEFAULT else 0.05  # its momentum lengthens the steps
    rate = best_rate(lambda one: run(model, method, topology, TUNING_SEED, one).own, first)
    return row(model, method, topology, rate, SECONDS)


def row(model: MLP, method: Method, topology: str, rate: float, seconds: float) -> dict[str, Any]:
    outcomes = [run(model, method, topology, seed, rate, seconds) for seed in SEEDS]
    own, served, steps, megabytes = zip(*outcomes, strict=True)
    return {
        "method": str(method),
        "graph": "server" if method.name in (FEDAVG, ONE_BYTE) else topology,
        "rate": rate,
        "own": spread(own),
        "served": spread(served),
        "steps": round(fmean(steps)),
        "MB a node": fmean(megabytes),
    }


def compare(model: MLP) -> list[dict[str, Any]]:
    rows = []
    for graph, names in ("ring", [AD_PSGD]), ("exponential", [AD_PSGD, FEDAVG]):
        default = tuned_row(model, DEFAULT, graph)
        equals = [with_equal_bytes(name, model, default["MB a node"]) for name in names]
        rows += [default, *(tuned_row(model, one, graph) for one in (Method(AD_PSGD), *equals))]
    return rows


def shallow() -> list[dict[str, Any]]:
    return compare(SHALLOW)


def deep() -> list[dict[str, Any]]:
    return compare(DEEP)


def one_byte() -> list[dict[str, Any]]:
    default = tuned_row(SHALLOW, DEFAULT, "exponential")
    rounds = 1e6 * default["MB a node"] / (2 * SHALLOW.layout.size)
    methods = (Method(ONE_BYTE, max(SECONDS / STEP_S / (times * rounds), 1)) for times in (1, 2))
    return [default, *(tuned_row(SHALLOW, one, "exponential") for one in methods)]


def long() -> list[dict[str, Any]]:
    default = row(DEEP, DEFAULT, "exponential", 0.1, 60)
    fedavg = with_equal_bytes(FEDAVG, DEEP, default["MB a node"], 60)
    return [default, *(row(DEEP, method, "exponential", 0.1, 60) for method in (PLAIN, fedavg))]


if __name__ == "__main__":
    with resumable():
        run_parts(__doc__, [shallow, deep, one_byte, long], ["numpy"])
