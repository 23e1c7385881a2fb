"""What a node needs: the time until it first exchanges, its memory, and its traffic while idle.

    python benchmarks/footprint.py [--repeats 3] [--json]

A node with and one without torch join a running peer by mDNS. Then eleven nodes train one cycle and
wait. Their background traffic, with TCP, HTTP and mDNS, is counted on the loopback of a separate
network namespace, which needs root.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
from pathlib import Path
from threading import Event
from typing import Any

from _shared.nodes import nodes
from _shared.report import finish, progress, table

_IDLE = ("--set", "train.cycle_min_s=1e9", "--set", "train.evaluate_every_s=1e9")
_NEIGHBOURS = 10
_SETTLE_S, _WATCH_S = 15.0, 20.0
_pause = Event().wait


def start(task: str, repeats: int) -> dict[str, float]:
    """Seconds from process start to the first exchange with a running peer, and memory use."""
    progress(f"the start of {task} nodes")
    seconds, memory = [], []
    for _ in range(repeats):
        with nodes() as group:
            first = group.start(task, "--mdns", "--interface", "lo", "--swarm", "footprint")
            first.until(lambda now: now["cycles"] > 5)
            second = group.start(task, "--mdns", "--interface", "lo", "--swarm", "footprint")
            seconds.append(second.until(_has_exchanged))
            second.until(lambda now: now["cycles"] > 30)
            memory.append(second.rss_bytes() / 1e6)
    return {"first_exchange_s": statistics.median(seconds), "node_mb": statistics.median(memory)}


def _has_exchanged(now: Any) -> bool:
    ends = [*now["exchanges"]["initiator"].items(), *now["exchanges"]["responder"].items()]
    return any(count for outcome, count in ends if outcome in ("flow", "catch-up", "caught-up"))


def idle() -> dict[str, float] | None:
    """CPU use and bytes sent per second of an idle node; None without root."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return None
    progress(f"idle nodes for {_SETTLE_S + _WATCH_S:g} s")
    name = f"p2pfl-idle-{os.getpid()}"
    _ip("netns", "add", name)
    inside = ("ip", "netns", "exec", name)
    try:
        _ip("-n", name, "link", "set", "lo", "up")
        with nodes(inside) as group:
            options = ("--mdns", "--interface", "lo", "--swarm", "idle", *_IDLE)
            for index in range(_NEIGHBOURS + 1):
                group.start("digits-numpy", *options, port=20_000 + index)
            _pause(_SETTLE_S)
            before = _sent(inside), sum(node.cpu_s() for node in group.running)
            _pause(_WATCH_S)
            after = _sent(inside), sum(node.cpu_s() for node in group.running)
            count = len(group.running)
        return {
            "idle_bytes_per_s": (after[0] - before[0]) / _WATCH_S / count,
            "idle_cpu_percent": 100 * (after[1] - before[1]) / _WATCH_S / count,
        }
    finally:
        _ip("netns", "delete", name)


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True)


def _sent(inside: tuple[str, ...]) -> int:
    path = Path("/sys/class/net/lo/statistics/tx_bytes")
    return int(subprocess.check_output([*inside, "cat", str(path)]))


def main() -> None:
    """Measure and report."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--repeats", type=int, default=3, help="starts of each kind of node")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    args = parser.parse_args()
    kinds = {"numpy": start("digits-numpy", args.repeats), "torch": start("digits", args.repeats)}
    print(table([{"node": name, **figures} for name, figures in kinds.items()]))
    resting = idle()
    print(table([resting]) if resting else "idle: not measured, needs root and iproute2")
    figures = {"nodes": kinds, "idle": resting, "neighbours": _NEIGHBOURS}
    finish(figures, as_json=args.json, packages=["numpy", "torch", "aiohttp", "zeroconf"])


if __name__ == "__main__":
    main()
