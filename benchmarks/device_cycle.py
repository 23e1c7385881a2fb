"""What a cycle of gossip asks of the host and the bus, on the tests' stand-in for a GPU; Linux.

    python benchmarks/device_cycle.py                # GPT-2's shapes; needs 10 GB and minutes
    python benchmarks/device_cycle.py gpt-small --ranks 12

Two members each hand an update over, begin one exchange of low rank, answer one, and take in both
flows. The figures are one member's, in the mean of two cycles, since the bases take turns. The
host's time leaves out the stand-in's kernels, and so a GPU's cost of launching them. It has
neither HTTP nor encryption.
"""

from __future__ import annotations

import argparse
import ctypes
import sys
import time
from functools import partial

import numpy as np
import torch
from _device.work import RECIPES
from _shared.commit import ROOT

from p2pfl.config import GossipConfig, LimitsConfig
from p2pfl.core.codecs import LOW_RANK
from p2pfl.core.update.base import Movement
from p2pfl.core.update.stage import SwarmView
from p2pfl.gossip.rules.exchange import GossipState
from p2pfl.gossip.rules.low_rank.directions import Directions
from p2pfl.gossip.rules.low_rank.shapes import shapes_of
from p2pfl.gossip.rules.update.momentum import Momentum, QuasiGlobalMomentum
from p2pfl.gossip.rules.update.rule import UpdateRule
from p2pfl.gossip.rules.update.trust import TrustRatio
from p2pfl.learning.pytorch.weights import ModuleWeights

sys.path.append(str(ROOT))
from tests.accelerator import standin
from tests.core.world import copied, initiate, respond, run_all, settle

_STEPS, _RATE, _WARM_UP_CYCLES, _CYCLES = 10, 1e-3, 2, 2
_M_TRIM_THRESHOLD, _M_MMAP_MAX = -1, -4


class Member:
    """A loop's model and its node's state, without threads or a network."""

    def __init__(self, model: str, seed: int) -> None:
        torch.manual_seed(0)
        self.weights = weights = ModuleWeights(RECIPES[model].model().to(standin.NAME))
        momentum = Momentum(QuasiGlobalMomentum(0.5), lambda _: 0.5)
        rule = UpdateRule(momentum=momentum, trust=TrustRatio(weights.layout))
        self.rng = np.random.default_rng(seed)
        self.state = state = GossipState(
            weights.read(), GossipConfig(), LimitsConfig(), rule, self.rng, age=1000
        )
        run_all(rule.base.restart(state.x))
        state.place_on(weights.placement.choose())

    def use_rank(self, rank: int) -> None:
        shapes = shapes_of(self.weights.layout, rank)
        self.state.directions = Directions(shapes, self.rng, self.state.arrays)

    def train(self) -> None:
        for one in self.weights.parameters():
            one.detach()[-1].normal_(std=0.02)

    def hand_over(self) -> None:
        state, weights, base = self.state, self.weights, self.state.rule.base
        weights.wait()
        z = weights.finite_parts(state.arrays)
        state.rule.on_update(_STEPS, _RATE)
        movement = Movement(z, base.weights, lambda: None, state.arrays)
        delta = state.rule.scale(movement, SwarmView({}, False))
        run_all(state.apply(delta, _STEPS, _RATE, state.lineage))
        if not base.keeps_flows:
            run_all(base.restart(state.x))
        weights.write(base.weights)
        if (push := state.drift()) is not None:
            weights.descent(push)

    def take_flow_in(self) -> None:
        follow = partial(self.state.rule.base.follow, self.state.x)
        self.weights.wait()
        self.weights.move(follow, lambda _: True, self.state.arrays)


def cycle(members: list[Member]) -> int:
    """Return the payload bytes that each member has sent and received."""
    wire_bytes = 0
    for member in members:
        member.hand_over()
    for ours, theirs in members, members[::-1]:
        pending, request = initiate(ours.state, "bb", 0.0, LOW_RANK)
        reply, _ = respond(theirs.state, request)
        settle(ours.state, pending, copied(reply))
        wire_bytes += request.payload.nbytes + reply.payload.nbytes
        for member in members:
            member.take_flow_in()
    return wire_bytes


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model", nargs="?", choices=RECIPES, default="gpt2")
    parser.add_argument("--ranks", nargs="+", type=int, choices=(12, 24, 48), default=[12, 48])
    arguments = parser.parse_args()
    # a GPU's allocator keeps what is freed, where glibc would spend the host's time on unmapping it
    for option, value in (_M_MMAP_MAX, 0), (_M_TRIM_THRESHOLD, -1):
        ctypes.CDLL(None).mallopt(option, value)
    device = standin.install()
    torch.set_num_threads(1)
    members = [Member(arguments.model, seed) for seed in range(2)]
    print("rank  host s  bus MB  wire MB  waits")
    for rank in arguments.ranks:
        rows = []
        for member in members:
            member.use_rank(rank)
        for _ in range(_WARM_UP_CYCLES + _CYCLES):
            for member in members:
                member.train()
            began = time.thread_time()
            with device.counting() as usage:
                wire_bytes = cycle(members)
            host_s, bus_bytes = time.thread_time() - began, usage.bytes_up + usage.bytes_down
            rows.append((host_s - usage.kernel_s, bus_bytes / 1e6, wire_bytes / 5e5, usage.waits))
        host_s, bus, wire, waits = np.mean(rows[-_CYCLES:], axis=0) / len(members)
        print(f"{rank:4}  {host_s:6.2f}  {bus:6.1f}  {wire:7.1f}  {waits:5.0f}", flush=True)
    if faults := [fault for one in members if (fault := one.state.arrays.fault)]:
        sys.exit(f"the CPU has had to step in: {faults[0]}")


if __name__ == "__main__":
    main()
