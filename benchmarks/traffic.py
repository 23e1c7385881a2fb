"""Bytes, time and memory of exchanges, each against its reference in the same run.

near     a quarter of the model in the near codec against float32, on digits and MNIST-5k
gpt      a small GPT on 5 nodes against all data in one place
slow     time to an accuracy of 0.90 with and without a node at 1 Mbit/s
rest     a swarm that may rest against one that may not; a new class arrives late
large    two processes that train and exchange 100M weights
disk     what two such processes with 10M weights write, extrapolated from a minute to a day
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import product
from statistics import fmean
from typing import Any

import numpy as np
import psutil
from _report import progress, run_parts, time_loop_steps
from models import LOCAL, SPAWN, Rows, batch, gossip, source_code, wide, with_data
from simulator import peak_mb

from p2pfl import start_node
from p2pfl.core.codecs import round_trip_nbytes
from p2pfl.core.limits import CheckpointPace
from p2pfl.lan.storage import journal
from p2pfl.learning.task import BUILT_IN
from p2pfl.scenario.checks import figures, mean_accuracy
from p2pfl.scenario.load import load
from p2pfl.scenario.process_engine.faulty_transport import free_ports
from p2pfl.scenario.sim_engine.stage_sim import simulate
from p2pfl.scenario.trace import Trace

DIGITS = ["task.name=digits-numpy"]
MNIST = ["task.name=mnist5k", "nodes=30", "duration.cycles=60", "measure.samples=30"]


def both(name: str, common: list[str], *variants: list[str]) -> list[Trace]:
    progress(" ".join([name, *common]))
    with ProcessPoolExecutor(2, SPAWN) as pool:
        return list(pool.map(simulate, [load(name, common + one) for one in variants]))


def when(trace: Trace, accuracy: float, of: np.ndarray) -> float:
    """The value of a series when the mean accuracy first reached a level."""
    return float(np.append(of[mean_accuracy(trace) >= accuracy], np.nan)[0])


def near() -> Rows:
    rows = []
    runs = (
        ("clean-20", DIGITS, 2410, 0.95),
        ("churn-30", DIGITS, 2410, 0.95),
        ("clean-20", MNIST, 101_770, 0.85),
    )
    for (name, changes, size, level), seed in product(runs, range(3)):
        whole, few = both(
            name,
            [*changes, f"seed={seed}"],
            ["gossip.codec=float32"],
            ["gossip.codec=near", "gossip.part=0.25"],
        )
        payload = 4 * round_trip_nbytes("float32", size) / round_trip_nbytes("near", size)
        sent, cycles = (
            np.divide(*(when(t, level, getattr(t, series).sum(1)) for t in (whole, few)))
            for series in ("sent", "cycles")
        )
        rows.append(
            {
                "run": f"{name} {changes[0][10:]}",
                "seed": seed,
                "float32": figures(whole)["mean_accuracy"],
                "near, final": few.final_accuracy,
                "x fewer: payload": payload,
                "with headers": whole.sent[-1].sum() / few.sent[-1].sum(),
                "level": level,
                "to it: payload": payload * cycles,
                "to it: with headers": sent,
            }
        )
    return rows


def gpt() -> Rows:
    """Both references see as many samples as the five nodes together."""
    (task, train), steps = source_code(), 150
    rows, central = [], {}
    for size in (8, 40):
        one = with_data(replace(task, batch_size=size), batch(*train), 0, 0)
        start = one.initial()
        trained = start + one.step(start, steps * 40 // size, None).delta
        central[f"loss above one place, batch {size}"] = one.evaluate(trained).loss
    for codec, part, last_mix_s in [("float32", 1.0, 0), *product(["near"], (1.0, 0.25), (0, 60))]:
        how = {"codec": codec, "part": part, "last_mix_s": last_mix_s}
        nodes = [with_data(task, batch(text), 0, at) for at, text in enumerate(train)]
        found = gossip(nodes, steps, 0, how=how)
        row = how | {"MiB a node": found[0].metrics["bytes"] / 2**20}
        loss = fmean(one.loss for one in found)
        rows.append(row | {name: loss - reference for name, reference in central.items()})
    return rows


def slow() -> Rows:
    """Accuracy is that of the seven fast nodes."""
    line = 'network.nodes=[{who=["n8"], up_bytes_per_s=125e3, down_bytes_per_s=125e3}]'
    common = [
        "task.name=mnist5k",
        "task.partition=dirichlet:0.5",
        "nodes=8",
        "duration={seconds=25}",
        "measure.samples=250",
        "gossip.last_mix_s=0",
    ]
    rows = []
    for seed in range(8):
        traces = both("clean-20", [*common, f"seed={seed}"], ['churn.absent=["n8"]'], [line])
        without, with_it = (
            when(replace(t, accuracy=t.accuracy[:, :7]), 0.9, t.times) for t in traces
        )
        row = {"seed": seed, "s without it": without, "s with it": with_it}
        rows.append(row | {"its own accuracy after 25 s": traces[1].accuracy[-1, 7]})
    return rows


def rest() -> Rows:
    common = [*DIGITS, "nodes=5", "task.partition=classes:2", "duration={seconds=1000}"]
    common += ['churn={absent=["n5"], events=[{at=801, start=["n5"]}]}', "status.enabled=true"]
    return [
        {
            "rest_s": trace.scenario.node.train.rest_s,
            "MB sent an hour, 560-800 s": 15e-6 * (trace.sent[80, :4] - trace.sent[56, :4]).mean(),
            "accuracy at 800 s": mean_accuracy(trace)[80],
            "at the end": figures(trace)["mean_accuracy"],
        }
        for trace in both(
            "clean-20", [*common, "measure.samples=100"], ["train.rest_s=0"], ["train.rest_s=120"]
        )
    ]


def large_node(options: dict[str, Any]) -> dict[str, float]:
    before_mb, seconds = psutil.Process().memory_info().rss / 2**20, 60
    BUILT_IN["large"] = replace(BUILT_IN["digits"], model=lambda: wide(3160), learning_rate=1e-3)

    async def run(folder: str) -> dict[str, float]:
        async with start_node(task="large", state_dir=folder, **LOCAL, **options) as node:
            end, pauses, model_bytes = time.monotonic() + seconds, [], 4 * node.node.layout.size
            steps_ms = time_loop_steps()
            while (began := time.monotonic()) < end:
                await asyncio.sleep(0.002)
                pauses.append(1000 * (time.monotonic() - began - 0.002))
            mixed = node.status()["bytes_in"] / model_bytes
            usual_ms, longest_ms = np.percentile(steps_ms, [99.9, 100])
        return {
            "memory in models": (peak_mb() - before_mb) * 2**20 / model_bytes,
            "s for 60 whole exchanges": 60 * seconds / mixed,
            "loop step, CPU ms: 99.9 %": usual_ms,
            "longest": longest_ms,
            "timer late, ms: 99 %": np.percentile(pauses, 99),
            "at worst": max(pauses),
        }

    with tempfile.TemporaryDirectory() as folder:
        return asyncio.run(run(folder))


def disk_node(options: dict[str, Any]) -> dict[str, float]:
    BUILT_IN["large"] = replace(BUILT_IN["digits"], model=lambda: wide(1000), learning_rate=1e-3)
    journal.EAGER_S = 0.0  # as after the first ten minutes

    async def written_gb(work: Awaitable[None]) -> float:
        before = psutil.Process().io_counters().write_bytes
        await work
        return (psutil.Process().io_counters().write_bytes - before) / 1e9

    async def run(folder: str) -> dict[str, float]:
        async with start_node(task="large", state_dir=folder, **LOCAL, **options) as running:
            node = running.node
            minute, one = (
                await written_gb(asyncio.sleep(60)),
                await written_gb(node.prepare_export()),
            )
        count = 86_400 / CheckpointPace(node.config, node.layout.size, 0).loss_s()
        return {"checkpoints a day": count, "their GB": count * one, "journal GB": 1440 * minute}

    with tempfile.TemporaryDirectory() as folder:
        return asyncio.run(run(folder))


def two(node: Callable[[dict[str, Any]], dict[str, float]]) -> Rows:
    (port,) = free_ports(1)
    with ProcessPoolExecutor(2, SPAWN) as pool:
        return list(pool.map(node, [{"port": port}, {"peers": [f"127.0.0.1:{port}"]}]))


def large() -> Rows:
    return two(large_node)


def disk() -> Rows:
    return two(disk_node)


if __name__ == "__main__":
    run_parts(__doc__, (near, gpt, slow, rest, large, disk), packages=("numpy", "torch"))
