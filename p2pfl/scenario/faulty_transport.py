"""A bad network between real nodes on one machine: each node's transport, wrapped in conditions.

    FaultyNetwork     at the engine: writes what every way is like to memory that all nodes share
    FaultyTransport   at a node: what becomes of its requests, and of the answers to them

Rule of the file: words mean what they mean in `sim/network.py`. What is lost is lost silently, and
the asker's time-out tells. Whoever is no node of the run is reached as ever.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.lib.format import open_memmap

from p2pfl.core import wire
from p2pfl.core.codecs import Bytes
from p2pfl.core.messages import Packet
from p2pfl.core.mixing import Mixing, finish
from p2pfl.errors import NetworkError, PeerError, PeerTimeout, WireError
from p2pfl.lan.addresses import join
from p2pfl.lan.http import HttpTransport
from p2pfl.ports import Service, Transport
from p2pfl.sim.faults import Conditions, Links
from p2pfl.sim.network import LATE_LATENCIES

PATIENCE_S = 30.0
"""How long a message is carried for which nobody waits any more."""

HOST = "127.0.0.1"
PIECE_BYTES_MIN = 512
_PIECE_S, _LOOK_S = 0.05, 0.02
_PORTS = range(20_000, 32_000)
"""Below those that systems give to outgoing connections, which could take one of ours meanwhile."""

_LINE = ["latency_s", "loss_probability", "up_bytes_per_s", "down_bytes_per_s"]
_USUAL = ["latency_sigma", "duplicate_probability", "reorder_probability", "corrupt_probability"]


def _layout(nodes: int) -> np.dtype[Any]:
    """What all processes share: times are of the machine's monotonic clock."""
    way = np.dtype([("latency_s", "f8"), ("loss_probability", "f8"), ("is_held", "?")])
    line = np.dtype([("port", "i4"), ("bytes_per_s", "f8", (2,)), ("busy_until", "f8", (2,))])
    usual = [(key, "f8") for key in _USUAL]
    return np.dtype(
        [*usual, ("fifo", "?"), ("lines", line, (nodes,)), ("ways", way, (nodes, nodes))]
    )


class FaultyNetwork:
    """What the network between the nodes of a run is like.

    Args:
        path: of the file that the nodes share; its folder exists.
        ports: on which they listen: how they are told apart.

    Attributes:
        path: as given.
        conditions, ways: what it is like; `tell` after a change.
        lines: by place, `latency_s`, `loss_probability`, `up_bytes_per_s` and `down_bytes_per_s`
            of each node's connection; NaN is as for all, of rates no limit.

    Raises:
        OSError: the file cannot be written.
    """

    def __init__(self, path: Path, ports: Sequence[int]) -> None:
        self.path, self.conditions, self.links = path, Conditions(latency_s=0.0), Links()
        self.lines = np.full(len(ports), np.nan, [(key, "f8") for key in _LINE])
        self._addresses = [join(HOST, port) for port in ports]
        self._told = open_memmap(path, "w+", _layout(len(ports)), (1,))[0]
        self._told["lines"]["port"] = ports
        self.tell()

    def tell(self) -> None:
        """Let all nodes know what it is like now."""
        told, usual, lines = self._told, self.conditions, self.lines
        for key in (*_USUAL, "fifo"):
            told[key] = getattr(usual, key)
        told["lines"]["bytes_per_s"][:, 0] = lines["up_bytes_per_s"]
        told["lines"]["bytes_per_s"][:, 1] = lines["down_bytes_per_s"]
        for a, source in enumerate(self._addresses):
            for b, target in enumerate(self._addresses):
                found: dict[str, Any] = {"is_held": False}
                for key in ("latency_s", "loss_probability"):
                    worse = float(np.fmax(lines[key][a], lines[key][b]))  # of both ends
                    found[key] = getattr(usual, key) if np.isnan(worse) else worse
                    for way in self.links.between(source, target):
                        own = getattr(way, key)
                        found[key] = found[key] if own is None else own
                for way in self.links.between(source, target):
                    found["is_held"] |= way.held is not None
                    if way.is_cut:
                        found["loss_probability"] = 1.0
                for key, value in found.items():
                    told["ways"][key][a, b] = value


class FaultyTransport:
    """A node's transport on a network that may be bad.

    Args:
        transport: carries what gets through.
        path: where a `FaultyNetwork` tells what it is like.
        rng: chance.
    """

    def __init__(self, transport: Transport, path: Path, rng: np.random.Generator) -> None:
        self._transport, self._rng = transport, rng
        self.address, self.traffic = transport.address, transport.traffic
        self.authenticates = transport.authenticates
        self._told = open_memmap(path, "r+")[0]
        ports = self._told["lines"]["port"].tolist()
        self._places = {join(HOST, port): place for place, port in enumerate(ports)}
        self._tasks: asyncio.TaskGroup | None = None
        self._under_way: set[asyncio.Task[None]] = set()
        self._last: dict[tuple[int, int], float] = {}

    @asynccontextmanager
    async def serve(self, service: Service) -> AsyncIterator[None]:
        """Answer requests with `service` while the context is open."""
        async with self._transport.serve(service), asyncio.TaskGroup() as self._tasks:
            try:
                yield
            finally:
                self._tasks = None
                for carrying in tuple(self._under_way):
                    carrying.cancel()

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        """Send a packet and await the answer, which may never come; see `ports.Transport`."""
        other = self._places.get(address)
        if other is None or self._tasks is None:
            return await self._transport.request(address, packet, room, begin)
        answer: asyncio.Future[Packet] = asyncio.get_running_loop().create_future()
        # a copy: it may arrive when its sender has given it up and uses the memory again
        message = wire.encode(packet)
        for _ in range(1 + self._happens("duplicate_probability")):
            carrying = self._tasks.create_task(
                self._carry(address, other, message, answer), name=f"to {address}"
            )
            self._under_way.add(carrying)
            carrying.add_done_callback(self._under_way.discard)
        reply = await answer
        finish(begin(reply) if begin is not None else None)
        return reply

    async def _carry(
        self, address: str, other: int, message: bytes, answer: asyncio.Future[Packet]
    ) -> None:
        """Take a request there and its answer back, whether or not anybody still waits for it."""
        me = self._places[self.address]
        try:
            question = await self._travelled(message, me, other)
            if question is None:
                return
            async with asyncio.timeout(PATIENCE_S):
                reply = await self._transport.request(address, question)
            found = await self._travelled(wire.encode(reply), other, me)
            if found is not None and not answer.done():
                answer.set_result(found)
        except TimeoutError:
            pass  # as whoever asked will find out, or has found out long ago
        except PeerError as error:
            if not answer.done():
                answer.set_exception(error)

    async def _travelled(self, message: bytes, source: int, target: int) -> Packet | None:
        """What arrives of a message at the end of its way, None if it is lost.

        Raises:
            PeerTimeout: a flipped bit was noticed, and the connection broken off.
        """
        told, rng, way = self._told, self._rng, self._told["ways"][source, target]
        while way["is_held"]:  # noqa: ASYNC110 (another process says when it is over)
            await asyncio.sleep(_LOOK_S)
        if rng.random() < way["loss_probability"]:
            return None
        latency_s = float(way["latency_s"] * np.exp(told["latency_sigma"] * rng.standard_normal()))
        is_late = self._happens("reorder_probability")
        if is_late:
            latency_s *= 1 + LATE_LATENCIES * rng.random()
        await self._sent(len(message), source, target)
        due = time.monotonic() + latency_s
        if told["fifo"] and not is_late:
            due = self._last[source, target] = max(due, self._last.get((source, target), 0.0))
        await asyncio.sleep(due - time.monotonic())
        if way["loss_probability"] == 1:
            return None  # cut meanwhile
        if not self._happens("corrupt_probability"):
            return wire.decode(message)
        data = bytearray(message)
        data[int(rng.integers(len(data)))] ^= 1 << int(rng.integers(8))
        try:
            return wire.decode(bytes(data))
        except WireError as error:
            raise PeerTimeout(f"the connection broke off: {error}") from None

    async def _sent(self, nbytes: int, source: int, target: int) -> None:
        """Wait until both ends' lines have carried so many bytes, in turn with other messages."""
        lines = self._told["lines"]
        ends = [(lines[source], 0), (lines[target], 1)]  # up, down
        ends = [(line, way) for line, way in ends if not np.isnan(line["bytes_per_s"][way])]
        if not ends:
            return
        slowest = min(line["bytes_per_s"][way] for line, way in ends)
        piece = max(PIECE_BYTES_MIN, int(_PIECE_S * slowest))
        for begin in range(0, nbytes, piece):
            now = time.monotonic()
            for line, way in ends:
                takes_s = min(piece, nbytes - begin) / line["bytes_per_s"][way]
                line["busy_until"][way] = max(line["busy_until"][way], now) + takes_s
            await asyncio.sleep(max(line["busy_until"][way] for line, way in ends) - now)

    def _happens(self, key: str) -> bool:
        return bool(self._rng.random() < self._told[key])


def on_faulty_network(path: Path, seed: int) -> Callable[[HttpTransport], Transport]:
    """What puts a node, and what it passes on for others, on the network that a file describes."""

    def around(transport: HttpTransport) -> Transport:
        faulty = FaultyTransport(transport, path, np.random.default_rng(seed))
        transport.relay_request = faulty.request
        return faulty

    return around


def free_ports(count: int) -> list[int]:
    """Ports of loopback that nobody has now, and that no outgoing connection will be given.

    Raises:
        NetworkError: there are not so many.
    """
    found: list[int] = []
    start = secrets.randbelow(len(_PORTS))
    for step in range(len(_PORTS)):
        if len(found) == count:
            return found
        port = _PORTS[(start + step) % len(_PORTS)]
        with suppress(OSError), socket.create_server((HOST, port)):
            found.append(port)
    raise NetworkError(f"{len(found)} ports of loopback are free, {count} are needed")
