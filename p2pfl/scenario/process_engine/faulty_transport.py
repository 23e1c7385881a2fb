"""Network fault injection between real nodes on one machine.

    FaultyNetwork     in the engine: publishes link conditions in memory shared with all nodes
    FaultyTransport   in each node: applies them to its requests and their replies

Conditions mean the same as in `sim/network.py`. Loss is silent: the initiator only sees a timeout.
Addresses outside the run are not affected.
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

from p2pfl.core.codecs import Bytes
from p2pfl.core.exchange.mixing import Mixing, finish
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Packet, SharedUpdates
from p2pfl.errors import NetworkError, PeerError, PeerTimeout, WireError
from p2pfl.lan.addresses import join
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.ports import Service, Transport
from p2pfl.sim.faults import Conditions, Links
from p2pfl.sim.network import LATE_LATENCIES

DELIVERY_TIMEOUT_S = 30.0
"""Timeout for delivering a request, even after its initiator has stopped waiting."""

HOST = "127.0.0.1"
PIECE_BYTES_MIN = 512
_PIECE_S, _POLL_S = 0.02, 0.02
_PORTS = range(20_000, 32_000)
"""Below the ephemeral range, so that no outgoing connection takes a port before its node does."""

_LINE = ["latency_s", "loss_probability", "up_bytes_per_s", "down_bytes_per_s"]
_GLOBAL = ["latency_sigma", "duplicate_probability", "reorder_probability", "corrupt_probability"]


def _layout(nodes: int) -> np.dtype[Any]:
    """The dtype of the shared memory; times are on the machine's monotonic clock."""
    link = np.dtype([("latency_s", "f8"), ("loss_probability", "f8"), ("is_held", "?")])
    line = np.dtype([("port", "i4"), ("bytes_per_s", "f8", (2,)), ("busy_until", "f8", (2,))])
    defaults = [(key, "f8") for key in _GLOBAL]
    medium = [("medium", line), ("medium_bytes", "f8", (nodes,))]  # each counts in its own place
    tables = [("lines", line, (nodes,)), ("links", link, (nodes, nodes))]
    calls = ("update_calls", "i8", (nodes, nodes))
    return np.dtype([*defaults, ("fifo", "?"), *medium, *tables, calls])


class FaultyNetwork:
    """The network conditions of a run, shared with its nodes through a memory-mapped file.

    Args:
        path: of the file that the nodes share; its folder exists.
        ports: the nodes' listening ports, which identify them.

    Attributes:
        path: as given.
        conditions, links: defaults and per-link overrides; call `publish` after a change.
        lines: by index, `latency_s`, `loss_probability`, `up_bytes_per_s` and `down_bytes_per_s`
            of each node's connection; NaN means the default, or no limit for rates.

    Raises:
        OSError: the file cannot be written.
    """

    def __init__(self, path: Path, ports: Sequence[int]) -> None:
        self.path, self.conditions, self.links = path, Conditions(latency_s=0.0), Links()
        self.lines = np.full(len(ports), np.nan, [(key, "f8") for key in _LINE])
        self._addresses = [join(HOST, port) for port in ports]
        self._shared = open_memmap(path, "w+", _layout(len(ports)), (1,))[0]
        self._shared["lines"]["port"] = ports
        self._update_calls = self._shared["update_calls"].copy()
        self.publish()

    def publish_speeds(self, conditions: Conditions) -> None:
        """Publish the latencies and rates, but no loss or cut, so that all nodes can meet."""
        self.conditions = Conditions(
            latency_s=conditions.latency_s, shared_bytes_per_s=conditions.shared_bytes_per_s
        )
        self.publish()
        self._shared["links"]["loss_probability"] = 0.0

    def take_shared_bytes(self) -> float:
        """Return the bytes that the shared medium has carried since the last call."""
        total = float(self._shared["medium_bytes"].sum())
        self._shared["medium_bytes"] = 0.0
        return total

    def take_update_calls(self) -> list[tuple[int, int]]:
        """Return the caller and the peer of each new call for updates; no journal has these."""
        new = self._shared["update_calls"] - self._update_calls
        self._update_calls += new
        return [(a, b) for a, b in np.argwhere(new).tolist() for _ in range(new[a, b])]

    def publish(self) -> None:
        """Write the current conditions to the shared memory."""
        shared, defaults, lines = self._shared, self.conditions, self.lines
        for key in (*_GLOBAL, "fifo"):
            shared[key] = getattr(defaults, key)
        shared["medium"]["bytes_per_s"] = defaults.shared_bytes_per_s or np.nan
        shared["lines"]["bytes_per_s"][:, 0] = lines["up_bytes_per_s"]
        shared["lines"]["bytes_per_s"][:, 1] = lines["down_bytes_per_s"]
        for a, source in enumerate(self._addresses):
            for b, target in enumerate(self._addresses):
                links = list(self.links.between(source, target))
                found: dict[str, Any] = {"is_held": any(link.held is not None for link in links)}
                for key in ("latency_s", "loss_probability"):
                    worse = float(np.fmax(lines[key][a], lines[key][b]))  # of both ends
                    found[key] = getattr(defaults, key) if np.isnan(worse) else worse
                    for link in links:
                        own = getattr(link, key)
                        found[key] = found[key] if own is None else own
                if any(link.is_cut for link in links):
                    found["loss_probability"] = 1.0
                for key, value in found.items():
                    shared["links"][key][a, b] = value


class FaultyTransport:
    """A transport wrapper that delays, drops, duplicates and corrupts messages.

    Args:
        transport: the wrapped transport.
        path: the file of a `FaultyNetwork`.
        rng: decides which messages are affected.
    """

    def __init__(self, transport: Transport, path: Path, rng: np.random.Generator) -> None:
        self._transport, self._rng = transport, rng
        self.address, self.traffic = transport.address, transport.traffic
        self.authenticates = transport.authenticates
        self._shared = open_memmap(path, "r+")[0]
        ports = self._shared["lines"]["port"].tolist()
        self._indices = {join(HOST, port): index for index, port in enumerate(ports)}
        self._tasks: asyncio.TaskGroup | None = None
        self._in_flight: set[asyncio.Task[None]] = set()
        self._last: dict[tuple[int, int], float] = {}

    @asynccontextmanager
    async def serve(self, service: Service) -> AsyncIterator[None]:
        """Answer requests with `service` while the context is open."""
        async with self._transport.serve(service), asyncio.TaskGroup() as self._tasks:
            try:
                yield
            finally:
                self._tasks = None
                for delivery in tuple(self._in_flight):
                    delivery.cancel()

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        """Send a packet and await the reply, which may never come; see `ports.Transport`."""
        other = self._indices.get(address)
        if other is None or self._tasks is None:
            return await self._transport.request(address, packet, room, begin)
        result: asyncio.Future[Packet] = asyncio.get_running_loop().create_future()
        # copy it: it may arrive after the sender has timed out and reused the buffer
        message = wire.encode(packet)
        for _ in range(1 + self._happens("duplicate_probability")):
            delivery = self._tasks.create_task(
                self._deliver(address, other, message, result), name=f"to {address}"
            )
            self._in_flight.add(delivery)
            delivery.add_done_callback(self._in_flight.discard)
        reply = await result
        if isinstance(reply.body, SharedUpdates):
            self._shared["update_calls"][self._indices[self.address], other] += 1
        finish(begin(reply) if begin is not None else None)
        return reply

    async def _deliver(
        self, address: str, other: int, message: bytes, result: asyncio.Future[Packet]
    ) -> None:
        """Deliver a request and its reply, even if the initiator no longer waits."""
        me = self._indices[self.address]
        try:
            request = await self._transmit(message, me, other)
            if request is None:
                return
            async with asyncio.timeout(DELIVERY_TIMEOUT_S):
                reply = await self._transport.request(address, request)
            found = await self._transmit(wire.encode(reply), other, me)
            if found is not None and not result.done():
                result.set_result(found)
        except TimeoutError:
            pass  # the initiator has its own timeout
        except PeerError as error:
            if not result.done():
                result.set_exception(error)

    async def _transmit(self, message: bytes, source: int, target: int) -> Packet | None:
        """Apply one link's conditions to a message; return what arrives, or None if lost.

        Raises:
            PeerTimeout: corruption was detected, which breaks the connection.
        """
        shared, rng, link = self._shared, self._rng, self._shared["links"][source, target]
        while link["is_held"]:  # noqa: ASYNC110 (another process clears the flag)
            await asyncio.sleep(_POLL_S)
        if rng.random() < link["loss_probability"]:
            return None
        latency_s = float(
            link["latency_s"] * np.exp(shared["latency_sigma"] * rng.standard_normal())
        )
        is_late = self._happens("reorder_probability")
        if is_late:
            latency_s *= 1 + LATE_LATENCIES * rng.random()
        await self._wait_for_bandwidth(len(message), source, target)
        due = time.monotonic() + latency_s
        if shared["fifo"] and not is_late:
            due = self._last[source, target] = max(due, self._last.get((source, target), 0.0))
        await asyncio.sleep(due - time.monotonic())
        if link["loss_probability"] == 1:
            return None  # cut meanwhile
        if not self._happens("corrupt_probability"):
            return wire.decode(message)
        data = bytearray(message)
        data[int(rng.integers(len(data)))] ^= 1 << int(rng.integers(8))
        try:
            return wire.decode(bytes(data))
        except WireError as error:
            raise PeerTimeout(f"the connection broke off: {error}") from None

    async def _wait_for_bandwidth(self, nbytes: int, source: int, target: int) -> None:
        """Wait for `nbytes` to pass both ends' lines and the medium, beside other messages."""
        lines, medium = self._shared["lines"], self._shared["medium"]
        if not np.isnan(medium["bytes_per_s"][0]):
            self._shared["medium_bytes"][self._indices[self.address]] += nbytes
        ends = [(lines[source], 0), (lines[target], 1), (medium, 0)]  # up, down, either way
        ends = [(line, side) for line, side in ends if not np.isnan(line["bytes_per_s"][side])]
        if not ends:
            return
        slowest = min(line["bytes_per_s"][side] for line, side in ends)
        piece = max(PIECE_BYTES_MIN, int(_PIECE_S * slowest))
        due = time.monotonic()  # a piece follows the last one, however late this process wakes
        for begin in range(0, nbytes, piece):
            for line, side in ends:
                takes_s = min(piece, nbytes - begin) / line["bytes_per_s"][side]
                line["busy_until"][side] = max(line["busy_until"][side], due) + takes_s
            due = max(line["busy_until"][side] for line, side in ends)
            await asyncio.sleep(due - time.monotonic())

    def _happens(self, key: str) -> bool:
        return bool(self._rng.random() < self._shared[key])


def on_faulty_network(path: Path, seed: int) -> Callable[[HttpTransport], Transport]:
    """Return a wrapper that puts a node's own and relayed requests on the network in `path`."""

    def wrap(transport: HttpTransport) -> Transport:
        faulty = FaultyTransport(transport, path, np.random.default_rng(seed))
        transport.relay_request = faulty.request
        return faulty

    return wrap


def free_ports(count: int) -> list[int]:
    """Find free loopback ports outside the ephemeral range.

    Raises:
        NetworkError: too few are free.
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
