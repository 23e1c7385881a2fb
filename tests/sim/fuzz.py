"""Runs the fuzzer over many seeds: `python -m tests.sim.fuzz --seeds 1000 --from 0 --jobs 2`."""

# ruff: noqa: T201 (a command-line tool)

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext

from tests.sim.swarm_fuzz import Result, failure_report, play, scenario_of


def run(seed: int) -> tuple[int, Result]:
    """Run one seed; drop the trace, which would have to be sent to the parent process."""
    logging.disable(logging.WARNING)
    result = play(scenario_of(seed))
    return seed, Result(result.failures, result.event_hash)


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.fuzz", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many")
    parser.add_argument("--from", type=int, default=0, dest="first", help="the first one")
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the work")
    parser.add_argument("--every", type=int, default=100, help="seeds between progress lines")
    args = parser.parse_args(argv)
    failed, began = [], time.monotonic()
    for done, (seed, result) in enumerate(_results(args), start=1):
        if result.failures:
            failed.append(seed)
            print(failure_report(seed, result), end="\n\n", flush=True)
        if done % args.every == 0 or done == args.seeds:
            took = time.monotonic() - began
            print(f"{done} seeds in {took:.0f} s, {len(failed)} failed", flush=True)
    if failed:
        print("failed:", *failed)
    return 1 if failed else 0


def _results(args: argparse.Namespace) -> Iterator[tuple[int, Result]]:
    seeds = range(args.first, args.first + args.seeds)
    with ProcessPoolExecutor(args.jobs) if args.jobs > 1 else nullcontext() as pool:
        yield from (map(run, seeds) if pool is None else pool.map(run, seeds, chunksize=4))


if __name__ == "__main__":
    sys.exit(main())
