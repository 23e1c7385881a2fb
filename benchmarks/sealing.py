"""What a sealed result is worth, and what sealing costs.

    python benchmarks/sealing.py [--seeds 3] [--from 10] [--json]

Four simulated sites of 5,000 made-up rows, whose labels are skewed between the sites, run with
`--members 4` until they end by themselves. Figures are on 20,000 new rows, and the worst of the
seeds unless they say otherwise:

    true rate   of the rarest class, or the mean of the quantity
    snapshots   what single nodes predict for it at moments of the run's second half
    sealed      what the result predicts for it
    below best  the best AUC or R2 of any node at any second of the run, less the result's
    bytes, CPU  sealing's share of the run's: its requests and all those of documents; samples of
                the stack that lie in sealing or in the gossip of documents

Needs scikit-learn.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any
from unittest.mock import patch

import numpy as np
from _shared.report import finish, progress, table
from sklearn.metrics import r2_score, roc_auc_score

from p2pfl.config import NodeConfig, TableConfig
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Copied, CopyModel, Packet, Sync, Synced, payload_of
from p2pfl.learning.simulated.threads import one_thread
from p2pfl.products.tables.model.learner import TableLearner
from p2pfl.products.tables.model.predictor import Predictor
from p2pfl.products.tables.model.site import Site
from p2pfl.products.tables.spec.fitting import fit_spec
from p2pfl.sim.network import Network
from p2pfl.sim.world import World

Columns = dict[str, Any]
Maker = Callable[[np.random.Generator, int, int], Columns]

SITES, ROWS = 4, 5000
STEP_S = 0.001
_SEALING_FILES = ("node/results/", "node/peers/documents.py")


def _with_classes(shares: list[list[float]], separation: float) -> Maker:
    def make(rng: np.random.Generator, site: int, rows: int) -> Columns:
        y = rng.choice(len(shares[site]), rows, p=shares[site])
        x = rng.normal(size=(rows, 6))
        x[np.arange(rows), y] += separation
        return {**dict(zip("abcdef", x.T, strict=True)), "y": y}

    return make


def _quantity(rng: np.random.Generator, site: int, rows: int) -> Columns:
    x = rng.normal(size=(rows, 6))
    y = 10 + 2 * site + x[:, 0] + np.abs(x[:, 1]) + rng.normal(size=rows)
    return {**dict(zip("abcdef", x.T, strict=True)), "y": y}


CASES: dict[str, Maker] = {
    "two classes": _with_classes([[1 - p, p] for p in (0.1, 0.3, 0.7, 0.9)], 0.5),
    "a rare class": _with_classes([[1 - p, p] for p in (0.004, 0.01, 0.03, 0.08)], 0.8),
    "four classes": _with_classes(
        [[0.8, 0.1, 0.1, 0], [0.1, 0.8, 0.1, 0], [0.1, 0.1, 0.7, 0.1], [0.3, 0.2, 0.2, 0.3]], 1.0
    ),
    "a quantity": _quantity,
}


class NoRecorder:
    def record(self, *_: object) -> None:
        pass

    on_down = on_resume = record


@contextmanager
def measuring() -> Iterator[Counter[tuple[str, bool]]]:
    """Count bytes and samples of the stack, by whether they are sealing's."""
    counts = Counter[tuple[str, bool]]()
    receive = Network._receive

    def counting(network: Network, packet: Packet, source: Any) -> Packet:
        payload = payload_of(packet.body)
        is_sealing = isinstance(packet.body, Sync | Synced | CopyModel | Copied)
        counts["bytes", is_sealing] += len(wire.header(packet)) + (payload.nbytes if payload else 0)
        return receive(network, packet, source)

    def sample(_: int, frame: FrameType | None) -> None:
        files = []
        while frame is not None:
            files.append(frame.f_code.co_filename)
            frame = frame.f_back
        counts["CPU", any(part in file for file in files for part in _SEALING_FILES)] += 1

    signal.signal(signal.SIGPROF, sample)
    signal.setitimer(signal.ITIMER_PROF, 0.004, 0.004)
    try:
        with patch.object(Network, "_receive", counting):
            yield counts
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def run(make: Maker, seed: int) -> dict[str, Any]:
    rng = np.random.default_rng(seed)
    sites = [Site(make(rng, at, ROWS), TableConfig(label="y")) for at in range(SITES)]
    spec = fit_spec(site.summary for site in sites)
    learners = [TableLearner(one, spec, swarm=str(seed), seed=at) for at, one in enumerate(sites)]
    world = World(
        seed=seed,
        names=[f"site-{at}" for at in range(SITES)],
        config=NodeConfig(stop={"members": SITES}),
        learner=lambda at, _: learners[at],
        step_s=[STEP_S] * SITES,
        jitter=0.3,
        recorder=NoRecorder(),
    )
    snapshots = []

    async def script() -> float:
        for host in world.hosts:
            world.start(host)
        while nodes := [host.node for host in world.hosts if host.node]:
            snapshots.append(nodes[len(snapshots) % len(nodes)].state.x.copy())
            await asyncio.sleep(1)
        return world.loop.now_s

    with one_thread(), measuring() as counts:
        seconds = world.play(script)
    results = [host.disk.choose().saved.weights for host in world.hosts]
    assert len({weights.tobytes() for weights in results}) == 1
    parts = [make(rng, at, ROWS) for at in range(SITES)]
    new = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    truth = new.pop("y")
    rows = Predictor(spec, results[0]).read(new)[0]
    found = [
        _figures(truth, Predictor(spec, one).outputs(rows)) for one in (*snapshots, results[0])
    ]
    *moments, (true, sealed, score) = found
    late = [predicted for _, predicted, _ in moments[len(moments) // 2 :]]
    shares = {
        what: counts[what, True] / (counts[what, True] + counts[what, False])
        for what in ("bytes", "CPU")
    }
    below = max(one[2] for one in moments) - score
    return {"true": true, "late": late, "sealed": sealed, "below": below, "s": seconds, **shares}


def _figures(truth: Any, outputs: Any) -> tuple[float, float, float]:
    """The true rate, the predicted one, and the score."""
    if outputs.ndim == 1:
        return truth.mean(), outputs.mean(), r2_score(truth, outputs)
    rarest = np.bincount(truth).argmin()
    chances = outputs[:, 1] if outputs.shape[1] == 2 else outputs
    auc = roc_auc_score(truth, chances, multi_class="ovr")
    return (truth == rarest).mean(), outputs[:, rarest].mean(), auc


def summed_up(name: str, runs: list[dict[str, Any]]) -> dict[str, Any]:
    worst = max(runs, key=lambda one: abs(one["sealed"] - one["true"]))
    late = [predicted for one in runs for predicted in one["late"]]
    return {
        "table": name,
        "true rate": float(worst["true"]),
        "snapshots": f"{min(late):.3g} to {max(late):.3g}",
        "sealed": float(worst["sealed"]),
        "below best": float(max(one["below"] for one in runs)),
        "ends after s": max(one["s"] for one in runs),
        **{what: max(one[what] for one in runs) for what in ("bytes", "CPU")},
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--from", type=int, default=10, dest="first", help="the first seed")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    rows = []
    for name, make in CASES.items():
        progress(name)
        rows.append(summed_up(name, [run(make, seed) for seed in seeds]))
    if not arguments.json:
        print(table(rows))
    finish({"tables": rows}, as_json=arguments.json, packages=["numpy"])


if __name__ == "__main__":
    main()
