"""The peak memory of a node, against that of a plain loop and against the node's own estimate.

    python benchmarks/memory.py [--kinds task loop epochs] [--optimizers sgd adamw] [--nodes 2 4]
                                [--weights 20e6] [--resume] [--common-steps] [--json]

The peak is the highest resident memory of any of the swarm's processes, from its start to its exit,
as Linux reports it. That includes evaluations, checkpoints and, for a task file or a loop by
`swarm.epochs`, a sealed end. A copy is the model in float32.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import product
from pathlib import Path
from threading import Event
from typing import Any

from _shared.nodes import Nodes, Running, free_port, nodes
from _shared.report import finish, progress, table

_TASK = str(Path(__file__).with_name("memory_task.py"))
_KINDS = ["task", "loop", "epochs"]
_PLAIN_STEPS, _LOOP_STEPS = 30, 70
_CYCLES, _CYCLE_STEPS = 10, 2
_LEAST_FLOWS = 10
_TIMEOUT_S = 900.0
_pause = Event().wait


def _start(group: Nodes, kind: str, ports: list[int], env: Mapping[str, str]) -> None:
    number = len(group.running)
    port, state_dir = ports[number], group.folder / f"node-{number}"
    peers = [f"127.0.0.1:{other}" for other in ports if other != port]
    env = {**os.environ, **env, "BENCH_NODE": str(number), "OMP_NUM_THREADS": "1"}
    if kind == "task":
        flags = f"--swarm bench-memory --name n{number} --device cpu --members {len(ports)}"
        flags += f" --cycles {_CYCLES} --set train.steps_max={_CYCLE_STEPS}"
        flags += "".join(f" --peer {peer}" for peer in peers)
        flags += " --next-run" if state_dir.exists() else ""
        group.start(_TASK, *flags.split(), port=port, env=env)
        return
    options = {"name": f"n{number}", "state_dir": str(state_dir), "quiet": True, "mdns": False}
    options |= {"bind": "127.0.0.1", "port": port, "peers": peers}
    options["key_file"] = str(group.folder / "swarm.key")
    if kind == "epochs":
        options["train"] = {"common_steps": "BENCH_COMMON_STEPS" in env}
    steps, given = (_PLAIN_STEPS, {}) if kind == "plain" else (_LOOP_STEPS, options)
    command = [sys.executable, _TASK, str(steps), json.dumps(given), kind]
    process = subprocess.Popen(command, env=env)
    group.running.append(Running(process, port, time.monotonic(), state_dir, group.observer))


def _run(group: Nodes, kind: str, count: int, env: Mapping[str, str]) -> tuple[int, Any]:
    """Run processes to their end; return the highest peak in bytes, and the last status seen."""
    ports = [free_port() for _ in range(count)]
    for _ in ports:
        _start(group, kind, ports, env)
    peak, status = 0, None
    while group.running:
        node = group.running[-1]
        has_ended, code, usage = os.wait4(node.process.pid, os.WNOHANG)
        if code or time.monotonic() - node.started > _TIMEOUT_S:
            raise RuntimeError(f"a {kind} has failed, or took over {_TIMEOUT_S:g} s")
        if has_ended:
            peak = max(peak, 1024 * usage.ru_maxrss)
            group.running.pop().process.wait()
        else:
            with suppress(OSError):
                status = node.status()
            _pause(0.5)
    return peak, status


def measure(kind: str, count: int, env: Mapping[str, str], *, resume: bool) -> tuple[int, Any]:
    """As `_run`; with `resume`, of a second run from the checkpoints of the first."""
    progress(f"{count} x {kind} with {env['BENCH_OPTIMIZER']}")
    with nodes() as group:
        if resume:
            _run(group, kind, count, env)
        return _run(group, kind, count, env)


def _figures(
    kind: str, peak: int, plain: int, status: Mapping[str, Any]
) -> dict[str, float | None]:
    flows = None  # a run by epochs is measured whole, from the meeting of all to its seal
    if kind != "epochs":
        flows = sum(end.get("flow", 0) for end in status["exchanges"].values())
    if flows is not None and flows < _LEAST_FLOWS:
        raise RuntimeError(f"after {flows} flows, a node does not yet hold all that it will")
    estimate = status.get("memory_estimate_bytes")
    return {
        "flows": flows,
        "plain MB": plain / 1e6,
        "peak MB": peak / 1e6,
        "copies over plain": (peak - plain) / (4 * status["parameters"]),
        "estimate / peak": estimate and estimate / peak,
    }


def main() -> None:
    """Measure and report."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name, choices in {"--kinds": _KINDS, "--optimizers": ["sgd", "adamw"]}.items():
        parser.add_argument(name, nargs="+", choices=choices, default=choices)
    parser.add_argument("--nodes", nargs="+", type=int, default=[2, 4])
    parser.add_argument("--weights", type=float, default=20e6)
    parser.add_argument("--resume", action="store_true", help="measure a second run")
    parser.add_argument("--common-steps", action="store_true", help="take them in `epochs`")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    args = parser.parse_args()
    rows = []
    for optimizer in args.optimizers:
        env = {"BENCH_OPTIMIZER": optimizer, "BENCH_WEIGHTS": str(args.weights)}
        env |= {"BENCH_COMMON_STEPS": "1"} if args.common_steps else {}
        plain, _ = measure("plain", 1, env, resume=False)
        for kind, count in product(args.kinds, args.nodes):
            peak, status = measure(kind, count, env, resume=args.resume)
            case = {"optimizer": optimizer, "kind": kind, "nodes": count}
            rows.append(case | _figures(kind, peak, plain, status))
    print(table(rows))
    finish({"cases": rows}, as_json=args.json, packages=["numpy", "torch"])


if __name__ == "__main__":
    main()
