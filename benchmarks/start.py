"""The CPU time and the memory of a plain node's start, as ratios to those of another commit.

    python benchmarks/start.py [--against COMMIT] [--repeats 9] [--json]

A node without torch starts in a new process, trains two cycles, saves and stops. The two sides take
turns, each with its bytecode cached. CPU time is used since other work on the machine changes it
far less than the wall clock.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from _shared.commit import checked_out
from _shared.report import finish, progress, table

_LAST_RELEASE = "9b450e07"
_NODE = """
import asyncio, os, sys, time
import p2pfl

assert p2pfl.__file__.startswith(os.getcwd())

async def main():
    options = {"bind": "127.0.0.1", "mdns": False, "cycles": 2, "state_dir": sys.argv[1]}
    async with p2pfl.start_node("start", task="digits-numpy", **options) as node:
        await node.stopped()

asyncio.run(main())
peak = next(line for line in open("/proc/self/status") if line.startswith("VmHWM"))
print(time.process_time(), int(peak.split()[1]) * 1024 / 1e6)
"""


class Cost(NamedTuple):
    """Of one process: its CPU time, and the peak of its resident memory."""

    cpu_s: float
    peak_mb: float


def start(folder: Path) -> Cost:
    """Run a node of the package in this folder."""
    ignored = "PYTHONDONTWRITEBYTECODE", "PYTHONSAFEPATH"
    variables = {name: value for name, value in os.environ.items() if name not in ignored}
    with TemporaryDirectory() as state_dir:
        command = [sys.executable, "-c", _NODE, state_dir]
        printed = subprocess.check_output(command, cwd=folder, env=variables, text=True)
    return Cost(*map(float, printed.split()))


def _with_range(ratios: list[float]) -> str:
    return f"{median(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f})"


def main() -> None:
    """Measure and report."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--against", metavar="COMMIT", default=_LAST_RELEASE, help="by default 0.17"
    )
    parser.add_argument("--repeats", type=int, default=9, help="starts of each side")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    args = parser.parse_args()
    progress(f"{args.repeats} starts of each side")
    with checked_out(None) as ours, checked_out(args.against) as theirs:
        pairs = [(start(ours.folder), start(theirs.folder)) for _ in range(args.repeats + 1)]
    del pairs[0]  # it has compiled the bytecode
    rows: list[dict[str, Any]] = []
    for name in Cost._fields:
        own, other = ([getattr(cost, name) for cost in side] for side in zip(*pairs, strict=True))
        ratios = [one / its for one, its in zip(own, other, strict=True)]
        medians = {"this tree": median(own), args.against: median(other)}
        rows.append({"median": name, **medians, "ratio": ratios})
    print(table([row | {"ratio": _with_range(row["ratio"])} for row in rows]))
    finish({"start": rows}, as_json=args.json, packages=["numpy", "aiohttp"])


if __name__ == "__main__":
    main()
