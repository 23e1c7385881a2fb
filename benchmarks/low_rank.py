"""The CPU time of an exchange of low rank, as a ratio to one in the near codec.

    python benchmarks/low_rank.py [small] [large] [--json]

Both ends run in this process, without a transport, and the two kinds take turns. Low rank includes
the power iteration on the initiator's update. The models are stacks of square matrices with biases.
The large ones need some 5 GB of memory.
"""

from __future__ import annotations

import time
from statistics import median
from typing import Any

import numpy as np
from _shared.report import run_parts

from p2pfl.config import GossipConfig, LimitsConfig
from p2pfl.core.codecs import LOW_RANK, NEAR
from p2pfl.core.exchange.mixing import finish
from p2pfl.core.parameters import Entry, Layout
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.links.budget import RANK
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.low_rank.shapes import shapes_of
from p2pfl.gossip.rules.update.momentum import Momentum, QuasiGlobalMomentum
from p2pfl.gossip.rules.update.rule import UpdateRule


def measure(width: int, layers: int, repeats: int) -> dict[str, Any]:
    sides = [(width, width), (width,)] * layers
    layout = Layout(tuple(Entry(f"w{place}", shape) for place, shape in enumerate(sides)))
    rng = np.random.default_rng(0)

    def state() -> GossipState:
        rule = UpdateRule(momentum=Momentum(QuasiGlobalMomentum(0), lambda _: 0))
        weights = rng.standard_normal(layout.size, np.float32)
        return GossipState(weights, GossipConfig(), LimitsConfig(), rule, rng, age=5)

    a, b, directions = state(), state(), Directions(shapes_of(layout, RANK), rng)
    update = a.x - b.x

    def exchange(codec: str, now: float) -> tuple[float, int]:
        began, opened = time.process_time(), a.open("b", now)
        if codec == LOW_RANK:
            list(directions.follow(update))
            snapshot = a.low_rank_snapshot(opened, directions.take_turn(), now)
        else:
            snapshot = a.part_snapshot(codec, b"", now)
        list(snapshot.work)
        request = a.build_request(opened, snapshot, now)
        reply, _, mixing = b.on_request("a", 1, request, newest_steps=0, now=now)
        finish(mixing)
        finish(a.settle(opened, reply)[1])
        snapshot.release()
        return time.process_time() - began, request.payload.nbytes + reply.payload.nbytes

    _, *turns = [(*exchange(LOW_RANK, now), *exchange(NEAR, now)) for now in range(1 + repeats)]
    low_s, low_bytes, near_s, near_bytes = map(median, zip(*turns, strict=True))
    return {
        "weights": layout.size,
        "low rank ms": 1000 * low_s,
        "near ms": 1000 * near_s,
        "ratio": low_s / near_s,
        "ratio of bytes": low_bytes / near_bytes,
    }


def small() -> list[dict[str, Any]]:
    return [measure(width, layers, 15) for width, layers in ((70, 1), (128, 3), (576, 3))]


def large() -> list[dict[str, Any]]:
    return [measure(width, layers, 3) for width, layers in ((1024, 19), (2048, 24))]


if __name__ == "__main__":
    run_parts(__doc__, [small, large], ("numpy",))
