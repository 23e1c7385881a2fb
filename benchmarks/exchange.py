"""Throughput, CPU time and memory of exchanges of large models between two processes on loopback.

    python benchmarks/exchange.py [--sizes 1M 10M 20M 100M] [--json]

Both ends are complete nodes, with HTTP, validation, arithmetic and bookkeeping. Each size runs in
an open swarm, and in one with a key, where mutual TLS carries signed snapshots.

    mb_per_s      throughput in float32 bytes, both directions added
    ratio         relative to an echo of the model over a plain socket, timed after each exchange
    cpu_ms        the CPU time of one exchange, both ends added
    cpu_ratio     relative to that of the echo and of one axpy over the model, in cache-sized chunks
    extra_mb      peak growth of memory since before the first exchange, at the end that needs more
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
from _shared.report import finish, progress, table

from p2pfl.config import LimitsConfig, NodeConfig, TrainConfig
from p2pfl.core.parameters import Entry, Layout, chunks
from p2pfl.gossip.rules.links.repeats import Repeats
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.machine.worker import Worker
from p2pfl.node import Node
from p2pfl.ports import Evaluation, Learner, Update

SIZES = {"1M": 1_000_000, "10M": 10_000_000, "20M": 20_000_000, "100M": 100_000_000}
REPEATS = {"1M": 40, "10M": 10, "20M": 10, "100M": 3}


class IdleLearner(Learner):
    """A learner that never trains, so that only the exchange is measured."""

    def __init__(self, size: int, seed: int) -> None:
        self.layout = Layout((Entry("w", (size,)),))
        self._seed = seed

    def initial(self) -> np.ndarray:
        rng = np.random.default_rng(self._seed)
        return rng.random(self.layout.size, dtype=np.float32)

    def step(self, weights: np.ndarray, steps: int, momentum: np.ndarray | None) -> Update:
        threading.Event().wait()
        raise AssertionError

    def evaluate(self, weights: np.ndarray) -> Evaluation:
        return Evaluation(0.0, None, 0)


class NullJournal:
    """A journal that discards all events."""

    def record(self, event: object) -> None:
        pass


class Memory:
    """The peak growth of this process's memory."""

    def __init__(self) -> None:
        self.before_bytes = 0

    def reset(self) -> None:
        """Forget the peak; growth is counted from the first call."""
        Path("/proc/self/clear_refs").write_text("5")
        self.before_bytes = self.before_bytes or _status("VmRSS")

    def extra_bytes(self) -> int:
        return _status("VmHWM") - self.before_bytes


class Stopwatch:
    """The median time of laps but the first, and the CPU time of this process and another."""

    def __init__(self, other_pid: int) -> None:
        self._others_clock = ~other_pid << 3 | 2  # as clock_getcpuclockid(3)
        self._laps: list[tuple[float, float]] = []

    @asynccontextmanager
    async def lap(self) -> AsyncIterator[None]:
        began, used_s = time.perf_counter(), self._used_s()
        yield
        seconds = time.perf_counter() - began
        await asyncio.sleep(0.01)  # for the acknowledgement; and only an idle clock is exact
        self._laps.append((seconds, self._used_s() - used_s))

    @property
    def seconds(self) -> float:
        return statistics.median(seconds for seconds, _ in self._laps[1:])

    @property
    def cpu_s(self) -> float:
        return statistics.median(cpu_s for _, cpu_s in self._laps[1:])

    def _used_s(self) -> float:
        return time.process_time() + time.clock_gettime(self._others_clock)


def _status(key: str) -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(key + ":"):
            return int(line.split()[1]) * 1024
    raise KeyError(key)


def _node(size: int, seed: int, key: str, peers: tuple[str, ...]) -> Node:
    credentials = Credentials.member(NodeKey.new(), SwarmKey.parse(key)) if key else None
    config = NodeConfig.model_validate(
        {"swarm": "bench", "train": TrainConfig(momentum=0), "gossip": {"codec": "float32"}}
    )
    return Node(
        node_id=f"{seed:032x}" if credentials is None else credentials.node,
        incarnation=1,
        config=config,
        learner=IdleLearner(size, seed),
        transport=HttpTransport("127.0.0.1", 0, LimitsConfig(), credentials=credentials),
        discovery=StaticPeers(peers),
        journal=NullJournal(),
        store=None,
        clock=time.monotonic,
        executor=Worker(),
        rng=np.random.default_rng(seed),
        signer=credentials,
    )


async def _exchange_whole(node: Node, peer: str) -> bool:
    """As after an update: a node that has none would send only a sample of an equal model."""
    node.state.link_policy.repeats = Repeats(node.state.x.size)
    traffic = node.transport.traffic
    before = traffic.bytes_out
    is_mixed = bool(await node.initiator.exchange(peer))
    return is_mixed and traffic.bytes_out - before >= node.state.x.nbytes


async def responder(size: int, key: str) -> None:
    """Run a node and an echo socket, and print the growth of memory on request from stdin."""
    node, memory = _node(size, 2, key, ()), Memory()
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=_echo, args=(listener, 4 * size), daemon=True).start()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(node.run())
        echo_port = listener.getsockname()[1]
        _print_json({"id": node.id, "address": node.transport.address, "echo": echo_port})
        while line := await asyncio.to_thread(sys.stdin.readline):
            if line.strip() == "reset":
                memory.reset()
            _print_json({"extra_bytes": memory.extra_bytes()})
        _exit()


async def initiator(size: int, key: str, repeats: int) -> None:
    """Start the responder's process, then time exchanges and echoes alternately."""
    other = subprocess.Popen(
        [sys.executable, __file__, "--role=responder", f"--size={size}", f"--key={key}"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert other.stdin is not None and other.stdout is not None
    hello = json.loads(other.stdout.readline())

    async def ask(command: str) -> int:
        print(command, file=other.stdin, flush=True)
        return int(json.loads(await asyncio.to_thread(other.stdout.readline))["extra_bytes"])

    node, memory = _node(size, 1, key, (hello["address"],)), Memory()
    echo = socket.create_connection(("127.0.0.1", hello["echo"]))
    sent, back = np.ones(size, np.float32), bytearray(4 * size)
    await asyncio.to_thread(_round, echo, sent, back)  # so that its buffers count as memory before
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(node.run())
        while (peer := hello["id"]) not in node.members.alive():
            await asyncio.sleep(0.01)
        # let the node take its training snapshot first, so that it is not measured
        await asyncio.sleep(2)
        exchanges, echoes, extra_bytes = Stopwatch(other.pid), Stopwatch(other.pid), 0
        axpys = []
        for _ in range(1 + repeats):
            await ask("reset")
            memory.reset()
            async with exchanges.lap():
                assert await _exchange_whole(node, peer), node.recorder.counters
            extra_bytes = max(extra_bytes, memory.extra_bytes(), await ask("read"))
            async with echoes.lap():
                _round(echo, sent, back)
            axpys.append(_axpy(np.frombuffer(back, np.float32), sent))
        _print_json(
            {
                "weights": size,
                "swarm": "with a key" if key else "open",
                "mb_per_s": 2 * sent.nbytes / 1e6 / exchanges.seconds,
                "ratio": echoes.seconds / exchanges.seconds,
                "cpu_ms": 1000 * exchanges.cpu_s,
                "cpu_ratio": exchanges.cpu_s / (echoes.cpu_s + statistics.median(axpys)),
                "extra_mb": extra_bytes / 1e6,
            }
        )
        other.stdin.close()
        other.wait()
        _exit()


# --- plain sockets -------------------------------------------------------------------------------


def _echo(listener: socket.socket, nbytes: int) -> None:
    connection, _ = listener.accept()
    buffer = bytearray(nbytes)
    while connection.recv(1):
        _receive(connection, buffer)
        connection.sendall(buffer)


def _round(connection: socket.socket, sent: np.ndarray, back: bytearray) -> None:
    connection.sendall(b"!")
    connection.sendall(sent.data)
    _receive(connection, back)


def _axpy(x: np.ndarray, y: np.ndarray) -> float:
    began = time.thread_time()
    for at in chunks(x.size):
        x[at] += np.float32(0.5) * y[at]
    return time.thread_time() - began


def _receive(connection: socket.socket, buffer: bytearray) -> None:
    view = memoryview(buffer)
    while view.nbytes:
        view = view[connection.recv_into(view) :]


def _print_json(figures: dict[str, Any]) -> None:
    print(json.dumps(figures), flush=True)


def _exit() -> None:
    # the idle learners never return, so a normal exit would hang
    sys.stdout.flush()
    os._exit(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=["1M", "20M", "100M"])
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    parser.add_argument("--role", choices=["initiator", "responder"], help=argparse.SUPPRESS)
    parser.add_argument("--size", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--repeats", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--key", default="", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role == "responder":
        asyncio.run(responder(args.size, args.key))
    if args.role == "initiator":
        asyncio.run(initiator(args.size, args.key, args.repeats))
    rows = []
    for name in args.sizes:
        progress(f"exchanges of {name} weights")
        for key in ("", SwarmKey.new().text):
            options = f"--size={SIZES[name]}", f"--repeats={REPEATS[name]}", f"--key={key}"
            command = [sys.executable, __file__, "--role=initiator", *options]
            rows.append(json.loads(subprocess.check_output(command)))
    print(table(rows))
    finish({"exchanges": rows}, as_json=args.json, packages=["aiohttp", "numpy", "msgpack"])


if __name__ == "__main__":
    main()
