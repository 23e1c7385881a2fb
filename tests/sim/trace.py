"""Prints hashes of all that happens in seeded runs, to show that a change keeps the behaviour.

    python -m tests.sim.trace > before.txt          # or some runs: seal:3 rounds:0
    python -m tests.sim.trace | diff before.txt -   # after the change

The hashes depend on the numerical libraries, so they are compared on one machine and never kept.
"""

# ruff: noqa: T201 (a command-line tool)

import argparse
import hashlib
import json
import logging
from collections import Counter, defaultdict
from contextlib import ExitStack
from unittest.mock import patch

from p2pfl.core.wire import wire
from p2pfl.node.status import describe
from p2pfl.sim.network import MemoryTransport
from p2pfl.sim.world import World
from tests.products.sums.test_service import crashing
from tests.sim import loop_fuzz, seal_fuzz, site_fuzz, swarm_fuzz


def play_rounds(seed):
    from tests.loop import rounds_fuzz  # only this play needs torch

    rounds_fuzz.play(seed)


PLAYS = {
    "seal": seal_fuzz.failures_of,
    "sites": site_fuzz.play,
    "loops": loop_fuzz.play,
    "swarm": lambda seed: swarm_fuzz.play(swarm_fuzz.scenario_of(seed)),
    "rounds": play_rounds,
    "sums": lambda seed: crashing(4, seed),
}
SEEDS = range(3)


class Trace:
    """The count and the hash of each kind of thing that a run shows."""

    def __init__(self):
        self.hashes = defaultdict(lambda: hashlib.blake2b(digest_size=4))
        self.counts = Counter()

    def add(self, kind, data):
        self.hashes[kind].update(data)
        self.counts[kind] += 1

    def on_event(self, world, place, event):
        self.add("events", repr((place, event)).encode())

    def on_call(self, transport, address, packet, *rest):
        self.add("requests", wire.header(packet))

    def on_down(self, world, host, process):
        if host.process is not process:
            return
        self.add("status", json.dumps(describe(process.node), default=str).encode())
        self.add("weights", process.node.state.x.tobytes())
        models = [(model.reason, model.provenance) for model in host.disk.listing().models]
        self.add("models", repr(models).encode())

    def __str__(self):
        kinds = sorted(self.hashes)
        return " ".join(f"{k}={self.counts[k]}:{self.hashes[k].hexdigest()}" for k in kinds)


def watching(owner, name, watch):
    """Patch a method so that `watch` sees its arguments first."""
    original = getattr(owner, name)

    def watched(*args, **options):
        watch(*args)
        return original(*args, **options)

    return patch.object(owner, name, watched)


def trace_of(play, seed):
    trace = Trace()
    with ExitStack() as stack:
        stack.enter_context(watching(World, "_on_event", trace.on_event))
        stack.enter_context(watching(World, "_mark_down", trace.on_down))
        stack.enter_context(watching(MemoryTransport, "call", trace.on_call))
        PLAYS[play](seed)
    return str(trace)


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim.trace",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("runs", nargs="*", metavar="PLAY:SEED", help=f"of {', '.join(PLAYS)}")
    runs = parser.parse_args().runs or [f"{play}:{seed}" for play in PLAYS for seed in SEEDS]
    logging.lastResort = logging.NullHandler()
    for run in runs:
        play, seed = run.split(":")
        print(run, trace_of(play, int(seed)), flush=True)


if __name__ == "__main__":
    main()
