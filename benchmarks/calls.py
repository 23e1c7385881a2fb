"""The time and the memory of what users call, as ratios to those of another commit.

    python benchmarks/calls.py [PART ...] [--sizes small large] [--against COMMIT] [--repeats 3]

Each call is a new process with its bytecode cached, and the two sides take turns to go first. Both
run on loopback with their own defaults. CPU time includes children, and other work on the machine
changes it far less than the wall clock. A call that the other commit lacks has no ratio.

A small input is three nodes or a model of a few thousand weights. A large one is 50 nodes in the
simulator, and six million weights elsewhere.

    commands     `node` from its start to its first exchange and its stop, and other commands at
                 its peer, whose own time is not counted
    desk         a device without a node pairs by a code, and gives commands to a member
    model        what is done with the model of a stopped node: `stats`, `export --mine`, and
                 `serve` and `p2pfl.load` up to their first prediction
    start_node   one node starts, trains two cycles, saves and stops
    join         two torch processes take the same steps, by epochs and by gossip
    swarm        pytest with this fixture: a crash and a restart in three simulated seconds
    live_swarm   pytest with this fixture: three nodes exchange, and one restarts
    run          a scenario of three simulated seconds, with its report
    ring-16      that scenario as it is shipped, which has one size
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from _shared.commit import checked_out
from _shared.report import finish, progress, table

_LAST_RELEASE = "93568789"
_LARGE_TASK = """
from p2pfl.learning.datasets import digits
from p2pfl.learning.numpy_learner import MLP

def model(): return MLP(64, 2400, 2400, 10)
def train_data(): return digits().train
def test_data(): return digits().test
"""
_PEER = """
import asyncio, sys, p2pfl
from p2pfl.events import Exchanged

async def main(swarm, task):
    async with p2pfl.start_node(swarm, task=task, name="anna", interface="lo", step_s=0.2) as node:
        print("ready", flush=True)
        async with asyncio.timeout(120):
            await anext(event async for event in node.events() if isinstance(event, Exchanged))
        print("exchanged", flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main(*sys.argv[1:]))
"""
_START_NODE = """
import asyncio, sys, p2pfl

async def main(swarm, task):
    async with p2pfl.start_node(swarm, task=task, interface="lo", cycles=2) as node:
        await node.stopped()

asyncio.run(main(*sys.argv[1:]))
"""
_LOAD = """
import sys, numpy, p2pfl

p2pfl.load(sys.argv[1], task=sys.argv[2]).predict(numpy.zeros((1, 64), numpy.float32))
"""
_JOIN = """
import sys, time, p2pfl, torch
from torch import nn
from p2pfl.learning.datasets import digits

name, mode, size, rank = sys.argv[1:]
width, epochs = (32, 20) if size == "small" else (2400, 1)
rows = list(zip(*map(torch.tensor, digits().train)))[int(rank) :: 2]
loader = torch.utils.data.DataLoader(rows, batch_size=32, shuffle=True)
torch.manual_seed(0)
layers = nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10)
model = nn.Sequential(*layers)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
with p2pfl.join(name, model, optimizer, name=mode + rank, interface="lo") as swarm:
    if mode == "gossip":
        time.sleep(2)  # gossip waits for nobody, and these steps could end before the two have met
    plan = [loader] * epochs if mode == "gossip" else swarm.epochs(epochs, loader, wait_for=2)
    for epoch in plan:
        for inputs, targets in epoch:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
            swarm.step(loss)
"""
_SWARM = """
def test_it(swarm):
    nodes = swarm("digits-numpy", nodes={nodes})
    nodes.run(seconds=1)
    nodes.kill("n2")
    nodes.run(seconds=1)
    nodes.heal()
    nodes.run(seconds=1)
    assert nodes.accuracy > 0.5
"""
_LIVE_SWARM = """
import pytest
from p2pfl.events import Exchanged

@pytest.mark.asyncio
async def test_it(live_swarm):
    async with live_swarm("{task}", nodes=3) as nodes:
        await nodes.until(lambda: all(nodes.events(name, Exchanged) for name in nodes.peers))
        await nodes.restart("n2")
        await nodes.until(lambda: nodes.peers["n2"] == 2)
"""
_SCENARIO = 'nodes = {nodes}\ntask = "digits-numpy"\nduration.seconds = 3\n'


class Cost(NamedTuple):
    """Of one call: CPU time of all its processes, wall time, and the largest resident memory."""

    cpu_s: float
    wall_s: float
    peak_mb: float


class Bench:
    """An empty working folder with its own state, in which the package of one side runs."""

    def __init__(self, package: Path, folder: Path, size: str, stack: ExitStack) -> None:
        self.package, self.folder, self.size, self._stack = package, folder, size, stack
        self.swarm = f"calls-{os.urandom(4).hex()}"
        self.nodes = 3 if size == "small" else 50
        self.task = "digits-numpy" if size == "small" else self.write("large.py", _LARGE_TASK)
        self._log = stack.enter_context((folder / "log.txt").open("a+"))
        self._variables = os.environ | {
            "PYTHONPATH": str(package),
            "XDG_STATE_HOME": str(folder / "state"),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "OMP_NUM_THREADS": "1",  # idle threads of a pool spin, which counts as CPU time
        }

    def has(self, module: str) -> bool:
        """Whether the package of this side has that file, and so the calls that it serves."""
        return (self.package / "p2pfl" / module).exists()

    def move_to(self, device: str) -> None:
        """Give later calls a state of their own, as on another device."""
        self._variables["XDG_STATE_HOME"] = str(self.folder / device)

    def write(self, name: str, text: str) -> str:
        (self.folder / name).write_text(text)
        return name

    def start(self, *words: str, **pipes: Any) -> subprocess.Popen[str]:
        """Start Python with these arguments; it is killed at the end if it still runs."""
        streams = {"stdout": self._log, "stderr": self._log} | pipes
        process = subprocess.Popen(
            [sys.executable, *words], cwd=self.folder, env=self._variables, text=True, **streams
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def line_of(self, process: subprocess.Popen[str]) -> str:
        """Wait for the next line of a process whose output is a pipe."""
        line = process.stdout.readline() if process.stdout else ""
        self.require(bool(line))
        return line.strip()

    def time(
        self,
        *calls: list[str],
        stop_after: Callable[[subprocess.Popen[str]], object] | None = None,
        **pipes: Any,
    ) -> Cost:
        """Run these calls of Python at once, to their end or until `stop_after` returns."""
        began, usages = time.monotonic(), []
        processes = [self.start(*words, **pipes) for words in calls]
        if stop_after:
            stop_after(processes[0])
            processes[0].terminate()
        for process in processes:
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            self.require(process.returncode == 0)
            usages.append(usage)
        cpu_s = sum(usage.ru_utime + usage.ru_stime for usage in usages)
        peak_mb = max(usage.ru_maxrss for usage in usages) * 1024 / 1e6
        return Cost(cpu_s, time.monotonic() - began, peak_mb)

    def require(self, has_worked: bool) -> None:
        """End the benchmark with the output of a call that has failed, whose time means nothing."""
        if not has_worked:
            sys.exit(f"a call has failed:\n{(self.folder / 'log.txt').read_text()[-3000:]}")


Costs = Iterator[tuple[str, Cost]]


def _p2pfl(line: str) -> list[str]:
    return ["-m", "p2pfl", *line.split()]


def _pytest(bench: Bench, test: str) -> Cost:
    file = bench.write("test_it.py", test.format(nodes=bench.nodes, task=bench.task))
    plugins = "-p", "p2pfl.testing", "-p", "pytest_asyncio.plugin"
    return bench.time(["-m", "pytest", *plugins, "--basetemp", "temporary", file])


def _start_anna(bench: Bench) -> subprocess.Popen[str]:
    """Start a node whose time is not counted; it prints a line at its first exchange."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    anna = bench.start("-c", _PEER, bench.swarm, bench.task, **pipes)
    bench.line_of(anna)
    return anna


def commands(bench: Bench) -> Costs:
    if bench.size == "small":
        yield "--help", bench.time(_p2pfl("--help"))
    anna = _start_anna(bench)
    node = f"node {bench.task} --swarm {bench.swarm} --name boris --interface lo"
    yield "node", bench.time(_p2pfl(node), stop_after=lambda _: bench.line_of(anna))
    lines = ["status anna", "watch anna --once", "export anna model.npz", "models anna"]
    lines += [f"doctor --swarm {bench.swarm} --interface lo --seconds 0.5", "pair --at anna"]
    if bench.has("cli/rate.py"):
        lines.append("rate 0.01")
    for line in lines:
        yield line.split()[0], bench.time(_p2pfl(line))


def desk(bench: Bench) -> Costs:
    if not bench.has("cli/desk.py"):
        return
    _start_anna(bench)
    code = bench.line_of(bench.start(*_p2pfl("pair"), stdout=subprocess.PIPE))
    bench.move_to("desk")
    yield "watch --join", bench.time(_p2pfl(f"watch --join {code} --once --interface lo"))
    for line in ("status anna", "export anna model.npz", "rate 0.01"):
        yield f"{line.split()[0]} at a desk", bench.time(_p2pfl(f"{line} --interface lo"))


def model(bench: Bench) -> Costs:
    def predict(server: subprocess.Popen[str]) -> None:
        while "/v1/predict" not in (line := bench.line_of(server)):
            pass
        with closing(HTTPConnection(line.partition("://")[2].partition("/")[0])) as connection:
            connection.request("POST", "/v1/predict", json.dumps([[0] * 64]))
            bench.require(connection.getresponse().status == 200)

    node = f"node {bench.task} --swarm {bench.swarm} --state-dir anna --interface lo --cycles 2"
    bench.time(_p2pfl(node))
    task = f"--task {bench.task}"
    yield "export --mine", bench.time(_p2pfl(f"export anna mine.npz --mine --steps 100 {task}"))
    if bench.has("cli/device_stats.py"):
        yield "stats --task", bench.time(_p2pfl(f"stats anna {task}"))
        serve = _p2pfl(f"serve anna {task} --port 0")
        yield "serve --task", bench.time(serve, stop_after=predict, stdout=subprocess.PIPE)
        yield "load", bench.time(["-c", _LOAD, "anna", bench.task])


def start_node(bench: Bench) -> Costs:
    yield "start_node", bench.time(["-c", _START_NODE, bench.swarm, bench.task])


def join(bench: Bench) -> Costs:
    script = bench.write("train.py", _JOIN)
    for mode in ("epochs", "gossip"):
        calls = [[script, f"{bench.swarm}-{mode}", mode, bench.size, rank] for rank in "01"]
        yield f"join by {mode}", bench.time(*calls)
    yield "report", bench.time(_p2pfl("report epochs0"))


def swarm(bench: Bench) -> Costs:
    yield "swarm", _pytest(bench, _SWARM)


def live_swarm(bench: Bench) -> Costs:
    yield "live_swarm", _pytest(bench, _LIVE_SWARM)


def run(bench: Bench) -> Costs:
    file = bench.write("own.toml", _SCENARIO.format(nodes=bench.nodes))
    yield "run", bench.time(_p2pfl(f"run {file}"))


def ring_16(bench: Bench) -> Costs:
    if bench.size == "small":
        file = bench.package / "scenarios/ring-16.toml"
        yield "run ring-16", bench.time([*_p2pfl("run"), str(file)])


PARTS = {
    part.__name__: part
    for part in (commands, desk, model, start_node, join, swarm, live_swarm, run)
}
PARTS["ring-16"] = ring_16


def measure(part: str, size: str, packages: list[Path], turns: range) -> list[dict[str, Any]]:
    """A row for each call of the part. Our package goes first in even turns, the other in odd."""
    costs: dict[str, tuple[list[Cost], list[Cost]]] = defaultdict(lambda: ([], []))
    for turn in turns:
        for side in (1, 0) if turn % 2 else (0, 1):
            with TemporaryDirectory() as folder, ExitStack() as stack:
                for call, cost in PARTS[part](Bench(packages[side], Path(folder), size, stack)):
                    costs[call][side].append(cost)
    return [row(call, size, *sides) for call, sides in costs.items()]


def row(call: str, size: str, ours: list[Cost], theirs: list[Cost]) -> dict[str, Any]:
    """Our medians, each with the median of the turns' ratios if the other side has the call."""
    figures: dict[str, Any] = {"call": call, "input": size}
    for at, name in enumerate(Cost._fields):
        ratios = [own[at] / other[at] for own, other in zip(ours, theirs, strict=False)]
        figures[name] = median(own[at] for own in ours)
        figures[f"{name.split('_')[0]} ratio"] = median(ratios) if ratios else None
        if name == "cpu_s":
            figures["range"] = f"{min(ratios):.2f} to {max(ratios):.2f}" if ratios else None
    return figures


def main() -> None:
    """Measure and report."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    sizes = ["small", "large"]
    parser.add_argument("parts", nargs="*", metavar="PART", help="by default all")
    parser.add_argument("--sizes", nargs="+", choices=sizes, default=sizes)
    parser.add_argument(
        "--against", metavar="COMMIT", default=_LAST_RELEASE, help="by default the last release"
    )
    parser.add_argument("--repeats", type=int, default=3, help="turns of each side")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    args = parser.parse_args()
    if unknown := set(args.parts) - PARTS.keys():
        parser.error(f"no part '{min(unknown)}', there are {', '.join(PARTS)}")
    if args.repeats < 1:
        parser.error(f"--repeats is {args.repeats}, and must be at least 1")
    rows = []
    with checked_out(None) as ours, checked_out(args.against) as theirs:
        packages = [ours.folder, theirs.folder]
        subprocess.run([sys.executable, "-m", "compileall", "-q", *packages], check=True)
        for at, part in enumerate(args.parts or PARTS):
            progress(part)
            for first, size in enumerate(args.sizes, at):
                rows += measure(part, size, packages, range(first, first + args.repeats))
    if not rows:
        parser.error("ring-16 has only the size small")
    print(table(rows))
    finish({"calls": rows}, as_json=args.json, packages=["numpy", "aiohttp"])


if __name__ == "__main__":
    main()
