"""Throughput of an exchange of 1M, 10M and 100M weights between two processes on loopback.

Both ends are complete nodes (HTTP, validation, arithmetic, bookkeeping). The reference is a
plain-socket echo of the float32 model, timed after each exchange.

    mb_per_s      throughput in float32 bytes, both directions added
    ratio         relative to an echo that allocates a receive buffer for each message
    ratio_warm    relative to an echo that reuses its buffers, which is the limit of loopback
    *_extra       peak memory growth since before the first exchange, in multiples of the model
    *_lag_ms      the longest delay of a timer on the event loop

With --tls the two processes also run a pair of nodes with a swarm key: mutual TLS 1.3, with every
snapshot signed and verified. The reference is then a bare aiohttp echo over the same TLS, which
reuses its buffer and writes chunks of 1 MiB.

    of_open       throughput with a key, relative to that without
    of_bare       throughput with a key, relative to the TLS echo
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
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import numpy as np
from _report import finish, progress, table
from aiohttp import payload, web

from p2pfl.config import LimitsConfig, NodeConfig, TrainConfig
from p2pfl.core.parameters import Entry, Layout
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.lan.worker import Worker
from p2pfl.node import Node
from p2pfl.ports import Evaluation, Learner, Update

SIZES = {"1M": 1_000_000, "10M": 10_000_000, "100M": 100_000_000}
REPEATS = {"1M": 60, "10M": 20, "100M": 6}
_PIECE_BYTES = 1 << 20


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


class Process:
    """Memory and event-loop lag of this process since `reset`."""

    def __init__(self) -> None:
        self.longest_s = 0.0
        self.before_bytes = 0

    async def watch(self) -> None:
        while True:
            started = time.perf_counter()
            await asyncio.sleep(0.002)
            self.longest_s = max(self.longest_s, time.perf_counter() - started - 0.002)

    def reset(self) -> None:
        """Start a measurement; the memory baseline is that of the first call."""
        Path("/proc/self/clear_refs").write_text("5")
        self.before_bytes = self.before_bytes or _status("VmRSS")
        self.longest_s = 0.0

    def read(self) -> dict[str, float]:
        extra = _status("VmHWM") - self.before_bytes
        return {"extra_bytes": extra, "lag_ms": 1000 * self.longest_s}


def _status(key: str) -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(key + ":"):
            return int(line.split()[1]) * 1024
    raise KeyError(key)


def _node(
    size: int,
    seed: int,
    codec: str,
    peers: tuple[str, ...],
    credentials: Credentials | None = None,
) -> Node:
    config = NodeConfig.model_validate(
        {"swarm": "bench", "train": TrainConfig(momentum=0), "gossip": {"codec": codec}}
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
    node.state.link_policy.repeats.on_told(-1)
    return bool(await node.initiator.exchange(peer))


async def responder(size: int, codec: str) -> None:
    """Run a node and an echo socket, and print measurements on request from stdin."""
    node, process = _node(size, 2, codec, ()), Process()
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=_echo, args=(listener, 4 * size), daemon=True).start()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(node.run())
        tasks.create_task(process.watch())
        _print_json({"address": node.transport.address, "echo": listener.getsockname()[1]})
        loop = asyncio.get_running_loop()
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            if line.strip() == "reset":
                process.reset()
            _print_json(process.read())
        _exit()


async def initiator(size: int, codec: str, repeats: int) -> None:
    """Start the responder's process, then time exchanges and echoes alternately."""
    other = subprocess.Popen(
        [sys.executable, __file__, "--role=responder", f"--size={size}", f"--codec={codec}"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert other.stdin is not None and other.stdout is not None
    hello = json.loads(other.stdout.readline())

    async def ask(command: str) -> dict[str, float]:
        print(command, file=other.stdin, flush=True)
        answer: dict[str, float] = json.loads(await asyncio.to_thread(other.stdout.readline))
        return answer

    node, process = _node(size, 1, codec, (hello["address"],)), Process()
    peer, model = f"{2:032x}", 4 * size
    echo = socket.create_connection(("127.0.0.1", hello["echo"]))
    sent, back = np.ones(model, np.uint8), bytearray(model)
    back[:] = sent.data
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(node.run())
        tasks.create_task(process.watch())
        while peer not in node.members.alive():
            await asyncio.sleep(0.01)
        # let the node take its training snapshot first, so that it is not measured
        await asyncio.sleep(2)
        exchanges, fresh, warm, mine, theirs = [], [], [], [], []
        for _ in range(1 + repeats):
            await ask("reset")
            process.reset()
            started = time.perf_counter()
            assert await _exchange_whole(node, peer), node.recorder.counters
            exchanges.append(time.perf_counter() - started)
            mine.append(process.read())
            theirs.append(await ask("read"))
            fresh.append(await asyncio.to_thread(_round, echo, sent, None))
            warm.append(await asyncio.to_thread(_round, echo, sent, back))
        _print_json(
            {
                "weights": size,
                "codec": codec,
                "mb_per_s": 2 * model / 1e6 / statistics.median(exchanges[1:]),
                "echo_mb_per_s": 2 * model / 1e6 / statistics.median(fresh),
                "ratio": statistics.median(fresh) / statistics.median(exchanges[1:]),
                "ratio_warm": statistics.median(warm) / statistics.median(exchanges[1:]),
                "initiator_extra": max(f["extra_bytes"] for f in mine) / model,
                "responder_extra": max(f["extra_bytes"] for f in theirs) / model,
                "initiator_lag_ms": max(f["lag_ms"] for f in mine),
                "responder_lag_ms": max(f["lag_ms"] for f in theirs),
            }
        )
        other.stdin.close()
        other.wait()
        _exit()


# --- the same under TLS --------------------------------------------------------------------------


async def keyed_responder(size: int, codec: str, key: str) -> None:
    """Run an open node, a node with a key, and a bare TLS echo server."""
    credentials = _member(key)
    nodes = _node(size, 2, codec, ()), _node(size, 2, codec, (), credentials)
    async with asyncio.TaskGroup() as tasks, _bare(4 * size, credentials) as port:
        for node in nodes:
            tasks.create_task(node.run())
        addresses = [node.transport.address for node in nodes]
        _print_json({"addresses": addresses, "id": credentials.node, "bare": port})
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
        _exit()


async def keyed_initiator(size: int, codec: str, repeats: int) -> None:
    """Start the responder's process, then time open exchanges, keyed ones and TLS echoes."""
    key = SwarmKey.new().text
    other = subprocess.Popen(
        [
            *(sys.executable, __file__, "--role=responder", f"--size={size}", f"--codec={codec}"),
            f"--key={key}",
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert other.stdin is not None and other.stdout is not None
    hello = json.loads(other.stdout.readline())
    credentials = _member(key)
    plain = _node(size, 1, codec, (hello["addresses"][0],))
    keyed = _node(size, 1, codec, (hello["addresses"][1],), credentials)
    connector = aiohttp.TCPConnector(ssl=credentials.client_context())
    async with (
        asyncio.TaskGroup() as tasks,
        aiohttp.ClientSession(connector=connector, read_bufsize=_PIECE_BYTES) as session,
    ):
        for node, peer in (plain, f"{2:032x}"), (keyed, hello["id"]):
            tasks.create_task(node.run())
            while peer not in node.members.alive():
                await asyncio.sleep(0.01)
        # let the nodes take their training snapshots first, so that these are not measured
        await asyncio.sleep(2)
        sent, back = np.ones(4 * size, np.uint8), bytearray(4 * size)
        kinds: dict[str, Callable[[], Awaitable[bool]]] = {
            "open": lambda: _exchange_whole(plain, f"{2:032x}"),
            "keyed": lambda: _exchange_whole(keyed, hello["id"]),
            "bare": lambda: _bare_round(session, hello["bare"], sent, back),
        }
        seconds: dict[str, list[float]] = {kind: [] for kind in kinds}
        for _ in range(1 + repeats):
            for kind, once in kinds.items():
                started = time.perf_counter()
                assert await once(), kind
                seconds[kind].append(time.perf_counter() - started)
        rates = {
            kind: 2 * 4 * size / 1e6 / statistics.median(taken[1:])
            for kind, taken in seconds.items()
        }
        _print_json(
            {
                "weights": size,
                "codec": codec,
                "open_mb_per_s": rates["open"],
                "keyed_mb_per_s": rates["keyed"],
                "bare_tls_mb_per_s": rates["bare"],
                "of_open": rates["keyed"] / rates["open"],
                "of_bare": rates["keyed"] / rates["bare"],
            }
        )
        other.stdin.close()
        other.wait()
        _exit()


def _member(key: str) -> Credentials:
    return Credentials.member(NodeKey.new(), SwarmKey.parse(key))


@asynccontextmanager
async def _bare(nbytes: int, credentials: Credentials) -> AsyncIterator[int]:
    """Run an aiohttp echo server and yield its port."""
    buffer = memoryview(bytearray(nbytes))

    async def echo(request: web.Request) -> web.StreamResponse:
        await _fill(request.content, buffer)
        response = web.StreamResponse()
        response.content_length = nbytes
        await response.prepare(request)
        await _write(response, buffer)
        await response.write_eof()
        return response

    app = web.Application(client_max_size=0)
    app.router.add_post("/", echo)
    runner = web.AppRunner(app, access_log=None, read_bufsize=_PIECE_BYTES)
    await runner.setup()
    try:
        context = credentials.server_context()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
        yield int(runner.addresses[0][1])
    finally:
        await runner.cleanup()


class _Pieces(payload.Payload):
    """A request body that is written in chunks, without copying."""

    def __init__(self, data: np.ndarray) -> None:
        super().__init__(data.data)
        self._size = data.nbytes

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        raise TypeError("no text")

    async def write(self, writer: Any) -> None:
        await _write(writer, self._value)


async def _bare_round(
    session: aiohttp.ClientSession, port: int, sent: np.ndarray, back: bytearray
) -> bool:
    url, length = f"https://127.0.0.1:{port}/", {"Content-Length": str(sent.nbytes)}
    async with session.post(url, data=_Pieces(sent), headers=length) as response:
        await _fill(response.content, memoryview(back))
    return True


async def _write(writer: Any, data: memoryview) -> None:
    for start in range(0, data.nbytes, _PIECE_BYTES):
        await writer.write(data[start : start + _PIECE_BYTES])


async def _fill(content: aiohttp.StreamReader, buffer: memoryview) -> None:
    filled = 0
    while filled < buffer.nbytes:
        chunk = await content.readany()
        buffer[filled : filled + len(chunk)] = chunk
        filled += len(chunk)


# --- plain sockets -------------------------------------------------------------------------------


def _echo(listener: socket.socket, nbytes: int) -> None:
    connection, _ = listener.accept()
    warm = bytearray(nbytes)
    while kind := connection.recv(1):
        buffer = warm if kind == b"w" else bytearray(nbytes)
        _receive(connection, buffer)
        connection.sendall(buffer)


def _round(connection: socket.socket, sent: np.ndarray, back: bytearray | None) -> float:
    started = time.perf_counter()
    connection.sendall(b"w" if back is not None else b"f")
    connection.sendall(sent.data)
    _receive(connection, bytearray(sent.size) if back is None else back)
    return time.perf_counter() - started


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
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--codec", default="float32")
    parser.add_argument("--tls", action="store_true", help="compare exchanges with and without TLS")
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    parser.add_argument("--role", choices=["initiator", "responder"], help=argparse.SUPPRESS)
    parser.add_argument("--size", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--repeats", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--key", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.role == "responder":
        if args.key:
            asyncio.run(keyed_responder(args.size, args.codec, args.key))
        asyncio.run(responder(args.size, args.codec))
    if args.role == "initiator":
        measure = keyed_initiator if args.tls else initiator
        asyncio.run(measure(args.size, args.codec, args.repeats))
    rows = []
    for name in args.sizes:
        progress(f"exchanges of {name} weights")
        child = subprocess.run(
            [
                *(sys.executable, __file__, "--role=initiator", f"--size={SIZES[name]}"),
                *(f"--codec={args.codec}", f"--repeats={REPEATS[name]}"),
                *(["--tls"] if args.tls else []),
            ],
            stdout=subprocess.PIPE,
            check=True,
        )
        rows.append(json.loads(child.stdout))
    print(table(rows))
    finish({"exchanges": rows}, as_json=args.json, packages=["aiohttp", "numpy", "msgpack"])


if __name__ == "__main__":
    main()
