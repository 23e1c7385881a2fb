"""What does a run by epochs gain from more devices, if they all share one line?

    python benchmarks/crowd.py                              1 to 16 members at 25 Mbit/s
    python benchmarks/crowd.py 4 16 --mbit 25 8 --plot crowd.png
    python benchmarks/crowd.py 16 --topology ring

A perceptron of 227,000 weights learns Fashion-MNIST (Debian's dataset-fashion-mnist) with AdamW, on
the real node in virtual time. Each device brings 900 rows of its own, with skewed classes. DDP
takes the same batches on a free line. `time` is that of the whole run, with its start and its seal,
over that of its steps. HTTP's headers load the line too, and are among the bytes.

Finished runs are kept, and used again while the code is the same.
"""

from __future__ import annotations

import argparse
import logging
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from _recipes.work import fashion
from _shared.report import finish, progress, table
from _shared.results import Figures, Results, digest, resumable
from torch import Tensor, nn

import p2pfl
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Packet
from p2pfl.errors import PartialResultError
from p2pfl.sim import network
from p2pfl.testing import Swarm

ROWS, BATCH = 900, 32
KINDS = {
    "shareupdates": "updates",
    "sharedupdates": "their replies",
    "sync": "documents",
    "synced": "documents",
}
REQUEST_HEAD = (
    "POST /v1/{kind} HTTP/1.1\r\nHost: 192.168.1.10:40000\r\n"
    "Content-Type: application/msgpack\r\nContent-Length: {size}\r\n\r\n"
)
REPLY_HEAD = (
    "HTTP/1.1 200 OK\r\nContent-Length: {size}\r\nContent-Type: application/octet-stream\r\n"
    "Date: Thu, 01 Jan 1970 00:00:00 GMT\r\nServer: Python/3.11 aiohttp/3.14.3\r\n\r\n"
)


class Training:
    """What a device and DDP do alike."""

    def __init__(self, seed: int, steps: int) -> None:
        torch.manual_seed(seed)
        hidden = nn.Linear(196, 384), nn.ReLU(), nn.Linear(384, 384), nn.ReLU()
        self.model = nn.Sequential(nn.Flatten(), *hidden, nn.Linear(384, 10))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.002, fused=True)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, steps)

    def step(self, rows: Tensor) -> None:
        inputs, labels = fashion().train
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(self.model(inputs[rows]), labels[rows]).backward()
        self.optimizer.step()

    @torch.no_grad()
    def accuracy(self) -> float:
        inputs, labels = fashion().test
        return 100 * (self.model(inputs).argmax(1) == labels).float().mean().item()


def batches_of(rank: int, seed: int, steps: int) -> Tensor:
    """Return the numbers of a device's rows, (steps, BATCH)."""
    rng, labels = np.random.default_rng([seed, rank]), fashion().train[1].numpy()
    odds = rng.dirichlet([0.5] * 10)[labels]
    rows = rng.choice(len(labels), ROWS, replace=False, p=odds / odds.sum())
    return torch.from_numpy(rng.choice(rows, (steps, BATCH)))


def ddp(members: int, seed: int, steps: int) -> float:
    training = Training(seed, steps)
    for rows in torch.cat([batches_of(rank, seed, steps) for rank in range(members)], 1):
        training.step(rows)
        training.scheduler.step()
    return training.accuracy()


def device(seed: int, steps: int, rank: int, world_size: int) -> float:
    training, loader = Training(seed, steps), list(batches_of(rank, seed, steps))
    swarm = p2pfl.join("crowd", training.model, training.optimizer, samples=ROWS, quiet=True)
    with suppress(PartialResultError), swarm:  # what a crowded line costs shows in the accuracy
        for epoch in swarm.epochs(1, loader, each_step=training.scheduler, wait_for=world_size):
            for rows in epoch:
                training.step(rows)
                swarm.step()
    return training.accuracy()


@contextmanager
def with_http_headers() -> Iterator[Counter[str]]:
    """Add them to each simulated message, and count all bytes by their kind."""
    counts = Counter(dict.fromkeys([*KINDS.values(), "other", "HTTP"], 0))
    body_bytes = network.nbytes_of

    def nbytes_of(packet: Packet) -> int:
        kind, size = wire.name_of(packet.body), body_bytes(packet)
        head = (REQUEST_HEAD if kind in wire.REQUESTS else REPLY_HEAD).format(kind=kind, size=size)
        counts.update({KINDS.get(kind, "other"): size, "HTTP": len(head)})
        return size + len(head)

    with patch.object(network, "nbytes_of", nbytes_of):
        yield counts


def simulate(
    members: int, mbit: float, seed: int, steps: int, step_s: float, topology: str
) -> Figures:
    reference, began = ddp(members, seed, steps), time.process_time()
    with with_http_headers() as counts:
        nodes = Swarm(
            partial(device, seed, steps),
            nodes=members,
            seed=seed,
            topology=topology,
            compute={"step_s": step_s},
            network={"shared_bytes_per_s": mbit * 125e3},
        )
        nodes.run()
    return {
        "DDP": reference,
        "accuracy": min(nodes.results.values()),
        "models": len(set(nodes.results.values())),
        "time": max(nodes.ended_s.values()) / (steps * step_s),
        "MB": counts.total() / 1e6,
        **{kind: count / 1e6 for kind, count in counts.items()},
        "CPU s": time.process_time() - began,
    }


def measure(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield the means over the seeds, for each line and each number of members."""
    results = Results(options.results)
    code = digest([Path(__file__), *Path(p2pfl.__file__).parent.rglob("*.py")])
    for mbit, members in product(options.mbit, options.members):
        runs = []
        for seed in options.seeds:
            terms = members, mbit, seed, options.steps, options.step_s, options.topology
            if (found := results.find(entry := {"terms": terms, "code": code})) is None:
                progress(f"{members} members at {mbit:g} Mbit/s, seed {seed}")
                results.add(entry, found := simulate(*terms))
            runs.append(found)
        means = {name: fmean(one[name] for one in runs) for name in runs[0]}
        yield {"Mbit/s": mbit, "members": members, **means}


def draw(rows: list[dict[str, Any]], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure((6.4, 3.2), layout="constrained")
    axes, reference = figure.subplots(), {row["members"]: row["DDP"] for row in rows}
    axes.plot(
        list(reference), list(reference.values()), "o--", c="grey", label="DDP, unlimited link"
    )
    for mbit in dict.fromkeys(row["Mbit/s"] for row in rows):
        scores = {row["members"]: row["accuracy"] for row in rows if row["Mbit/s"] == mbit}
        axes.plot(list(scores), list(scores.values()), "o-", label=f"p2pfl, {mbit:g} Mbit/s shared")
    axes.set_xscale("log", base=2)
    axes.set_xticks(list(reference), list(reference))
    axes.set(xlabel="devices", ylabel="test accuracy (%)")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, runs = parser.add_argument, Path(__file__).resolve().parents[1] / "runs"
    add("members", nargs="*", type=int, default=[1, 2, 4, 8, 16])
    add("--mbit", nargs="+", type=float, default=[25.0], help="the rate of the shared line")
    add("--seeds", nargs="+", type=int, default=[741, 742, 743])
    add("--steps", type=int, default=300)
    add("--step-s", type=float, default=0.02, help="the virtual time of a step")
    add("--topology", default="full")
    add("--plot", type=Path, metavar="FILE", help="draw the accuracy by the members")
    add("--results", type=Path, default=runs / "crowd.jsonl", help="finished runs")
    add("--json", action="store_true", help="one JSON object as the last line")
    options = parser.parse_args()
    if min(*options.members, *options.mbit, options.steps, options.step_s) <= 0:
        parser.error("the members, --mbit, --steps and --step-s must be above 0")
    logging.getLogger("p2pfl").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    rows = list(measure(options))
    print(table(rows))
    if options.plot:
        draw(rows, options.plot)
    finish({"rows": rows}, as_json=options.json, packages=["torch"])


if __name__ == "__main__":
    with resumable():
        main()
