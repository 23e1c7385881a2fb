"""Runs the fuzzer over many seeds: `python -m tests.sim.fuzz --seeds 1000 --from 0 --jobs 2`."""

# ruff: noqa: T201 (a command-line tool)

from __future__ import annotations

import argparse
import gc
import logging
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial

from tests.sim import epochs_fuzz, fleet_fuzz, key_fuzz, loop_fuzz, site_fuzz, swarm_fuzz
from tests.sim.mishaps import Result

OWN_WORLDS = {
    "sites": site_fuzz.play,
    "loops": loop_fuzz.play,
    "epochs": epochs_fuzz.play,
    "fleets": fleet_fuzz.play,
    "keys": key_fuzz.play,
}
"""The fuzzers of what no scenario describes."""
SHRINKING = {"fleets": fleet_fuzz.play_shrunk, "keys": key_fuzz.play_shrunk}


def run(kind: str, seed: int, *, shrinks: bool = False) -> tuple[int, str]:
    """Run one seed; return it with the report of its failure, which is empty if there was none."""
    logging.disable(logging.WARNING)
    if kind == "swarms":
        result = swarm_fuzz.play(swarm_fuzz.scenario_of(seed))
        return seed, swarm_fuzz.failure_report(seed, result) if result.failures else ""
    plays = SHRINKING if shrinks else OWN_WORLDS
    kinds = ("fleets", "keys") if kind == "fleets" else (kind,)  # a fleet has both stories
    return seed, "\n".join(filter(None, (report(one, seed, plays[one](seed)) for one in kinds)))


def report(kind: str, seed: int, result: Result) -> str:
    """What broke, what had happened, and how to run it again; empty if nothing broke."""
    lines = [
        f"seed {seed} failed:",
        *(f"  - {failure}" for failure in result.failures),
        *(f"  {line}" for line in result.story),
        f"replay: python -m tests.sim.fuzz --of {kind} --from {seed} --seeds 1",
    ]
    return "\n".join(lines) if result.failures else ""


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.fuzz", description=__doc__)
    parser.add_argument("--of", choices=["swarms", *OWN_WORLDS], default="swarms")
    parser.add_argument("--seeds", type=int, default=1000, help="how many")
    parser.add_argument("--from", type=int, default=0, dest="first", help="the first one")
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the work")
    parser.add_argument("--every", type=int, default=100, help="seeds between progress lines")
    parser.add_argument("--shrink", action="store_true", help="shorten the stories of fleets")
    args = parser.parse_args(argv)
    if args.shrink and args.of not in SHRINKING:
        parser.error("--shrink needs --of fleets or --of keys")
    gc.freeze()  # each world collects garbage, and need not look at the modules again
    failed, began = [], time.monotonic()
    for done, (seed, failure) in enumerate(_results(args), start=1):
        if failure:
            failed.append(seed)
            print(failure, end="\n\n", flush=True)
        if done % args.every == 0 or done == args.seeds:
            took = time.monotonic() - began
            print(f"{done} seeds in {took:.0f} s, {len(failed)} failed", flush=True)
    if failed:
        print("failed:", *failed)
    return 1 if failed else 0


def _results(args: argparse.Namespace) -> Iterator[tuple[int, str]]:
    seeds = range(args.first, args.first + args.seeds)
    one = partial(run, args.of, shrinks=args.shrink)
    with ProcessPoolExecutor(args.jobs) if args.jobs > 1 else nullcontext() as pool:
        yield from (map(one, seeds) if pool is None else pool.map(one, seeds, chunksize=4))


if __name__ == "__main__":
    sys.exit(main())
