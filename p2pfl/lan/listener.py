"""The listening side of HTTP: who is let in, and what the connections of strangers may cost.

A connection is accepted, counted and, where the swarm has a key, passes a TLS handshake before HTTP
sees a byte of it. One whose owner has asked nothing yet (it may be half open, in a handshake, or
mute) is one of few, and the oldest of those goes when there are too many: an honest peer asks
within a round trip, so what is dropped is what waited longest. An address whose packets the service
has taken is due a few connections, whatever crowd comes: the one that goes is of the address that
has most beyond its due, so that one device can take what is free but never what others need. A
device may take any address of its /64 or its link; until one of them has spoken, they count as one.

A certificate is looked at in the handshake, so a connection that is kept could outlive it: none is
used past that.

Rule of the file: whoever fails here costs one line in a table of faults: no traceback, no log line,
no wait that others notice.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import socket
import time
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from p2pfl.config import LimitsConfig
from p2pfl.core.limits import RateLimiter
from p2pfl.errors import NetworkError, PeerError, WireError
from p2pfl.lan.addresses import join
from p2pfl.lan.bodies import PIECE_BYTES, transfer_timeout_s
from p2pfl.lan.outgoing import IS_BANNED, handshake_failure
from p2pfl.ports import Service

if TYPE_CHECKING:
    from p2pfl.lan.certificates import Credentials, PeerNode

log = logging.getLogger(__name__)

Wall: TypeAlias = Callable[[], float]
"""Unix seconds: what certificates are measured by, and nothing else."""

Ban: TypeAlias = Callable[[str], bool]
"""Whether the node with this id may not take part."""

HANDSHAKE_S = 5.0
"""From the first packet to the last of a handshake; a slow radio needs one."""

ACCEPTS_PER_S, HANDSHAKES_PER_S = 64.0, 16.0
"""New connections of one address a second, and where each costs a TLS handshake, a few milliseconds
on a small device; twice as many in a burst. A peer keeps its connections and needs a few in all; a
hundred nodes that start together on one device still find a hub among them at once."""

CROWD = 4
"""All addresses that have not spoken yet connect together as fast as so many."""

DUE = 8
"""Connections that nobody takes from an address that has spoken: as many as a peer opens."""

PEERS_PER_ADDRESS = 8
"""One address may ask as often as so many peers; what comes faster waits for its turn. So do all
together that have not spoken yet.

That bounds what others feel of a flood that no limit by node id can see, because it changes the
ids: a request costs about a third of a millisecond, 800 a second a quarter of a core. The wait is
never longer than all connections over that rate, which is shorter than a probe's patience.
"""

BUFFER_BYTES = 1 << 17
"""Of a body, taken in before anybody asks for it; it becomes twice as much."""

_SILENT_MIN, _BURST_S, _EVERY_S = 8, 0.25, 1.0
_BACKLOG, _LOOKED_AT, _LET_IN, _PAUSE_S = 256, 64, 4, 0.25
_FIELDS, _FIELD_BYTES, _LINE_BYTES = 40, 4096, 1024
_KEPT_S, _LINGER_S, _GOODBYE_S, _SHUTDOWN_S = 75.0, 2.0, 1.0, 1.0
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_TLS_HANDSHAKE = b"\x16"
_EVERYWHERE = "0.0.0.0"  # noqa: S104 (a node is meant to be reached; --bind narrows it)

HAS_ENDED = "its certificate has ended since it connected"
_MAY_LOOK = "has a certificate that lets it look at nodes, not take part"
_KEYED = (
    "this node is in a swarm with a key: start yours with --key or --key-file, "
    "in a strict swarm with "
    "--cert"
)
_NOT_HTTPS = (
    f"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: {len(_KEYED) + 1}\r\n"
    f"Content-Type: text/plain\r\n\r\n{_KEYED}\n"
).encode()


def listen(bind: str, port: int) -> socket.socket:
    """One listening socket; for every address it is a dual-stack one where IPv6 exists.

    Raises:
        NetworkError: the port is in use, or the address is not of this device.
    """
    host = bind or ("::" if socket.has_dualstack_ipv6() else _EVERYWHERE)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    is_dual = not bind and family == socket.AF_INET6
    try:
        listening = socket.create_server(
            (host, port), family=family, backlog=_BACKLOG, dualstack_ipv6=is_dual
        )
    except OSError as error:
        if port and error.errno == errno.EADDRINUSE:
            raise NetworkError(
                f"port {port} is in use; give another --port, or 0 for any free one"
            ) from None
        reason = str(error.strerror).partition(" (")[0]
        raise NetworkError(
            f"cannot listen on {join(host, port)}: {reason}; give another --bind or --port "
            "(without them: every address, any free port)"
        ) from None
    listening.setblocking(False)
    return listening


@dataclass(eq=False, slots=True)
class Connection:
    """One inbound connection.

    Attributes:
        socket: shut down to end what is not open yet.
        host: the address that it came from.
        since: when it came, monotonic seconds.
        handler: what serves it.
        transport: None until it is open; before, its bytes are only a handshake.
        peer: who its certificate says it is; None where there is none.
        has_asked: it has sent a complete request head.
        unread_bytes, unread_since: of our answers, and since when none of them were read.
    """

    socket: socket.socket
    host: str
    since: float
    handler: web.RequestHandler
    transport: asyncio.Transport | None = None
    peer: PeerNode | None = None
    has_asked: bool = False
    unread_bytes: int = 0
    unread_since: float = 0.0

    @property
    def is_gone(self) -> bool:
        """The connection has ended, by whichever side."""
        if self.transport is None or not self.transport.is_closing():
            return False
        # without TLS, which gives up by itself, the last answer may wait for its reader for ever
        return self.peer is not None or self.transport.get_write_buffer_size() == 0

    def is_stalled(self, now: float, patience_s: float) -> bool:
        """Our answers were not read for so long; to be asked about once in a while."""
        is_mute = self.transport is None or (self.peer is not None and self.transport.is_closing())
        before, self.unread_bytes = self.unread_bytes, 0
        if self.transport is not None and not is_mute:
            self.unread_bytes = self.transport.get_write_buffer_size()
        if self.unread_bytes == 0 or self.unread_bytes < before or before == 0:
            self.unread_since = now
        return now - self.unread_since > patience_s

    def end(self) -> None:
        """Close it at once, whatever the other end has not read yet."""
        if self.transport is None:
            # whoever waits for its handshake finds that it broke off
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)
        else:
            abort(self.handler)


class Listener:
    """Lets connections in to one server, and bounds what they cost.

    Args:
        service: counts the faults.
        limits: how many connections there may be, and how long one may be silent.
        credentials: of a swarm with a key: each begins with a TLS handshake.
        wall: Unix seconds.
        is_banned: asked for the owner of each certificate, again and again.
    """

    def __init__(
        self,
        service: Service,
        limits: LimitsConfig,
        credentials: Credentials | None = None,
        wall: Wall = time.time,
        is_banned: Ban = lambda _: False,
    ) -> None:
        self._service = service
        self._wall = wall
        self._is_banned = is_banned
        self._context = None if credentials is None else credentials.server_context()
        self._patience_s = limits.idle_timeout_s
        # of a body, whoever sends it finds out first
        self._unread_s = 2 * transfer_timeout_s(PIECE_BYTES, limits)
        self._most = limits.connections
        self._most_silent = min(max(limits.connections // 4, _SILENT_MIN), limits.connections)
        self._accepts_per_s = ACCEPTS_PER_S if credentials is None else HANDSHAKES_PER_S
        self._rates = RateLimiter(self._accepts_per_s, limits.max_peers)
        self._crowd = RateLimiter(CROWD * self._accepts_per_s, 1)
        self._known: dict[str, float] = {}  # addresses that have spoken, and since when
        self._most_known = limits.max_peers
        self._asks_per_s = PEERS_PER_ADDRESS * limits.requests_per_peer_per_s
        self._turns: dict[str, float] = {}
        self._connections: dict[web.RequestHandler, Connection] = {}

    @asynccontextmanager
    async def serve(self, app: web.Application, listening: socket.socket) -> AsyncIterator[None]:
        """Answer who connects by `app` while the context is open; the socket is closed then."""
        # the filter sees all, and lets through what is not a stranger's fault
        of_server = logging.Logger(f"{__name__}.server", logging.DEBUG)
        of_server.parent = log
        of_server.addFilter(self._is_ours)
        runner = web.AppRunner(
            app,
            access_log=None,
            logger=of_server,
            auto_decompress=False,
            keepalive_timeout=_KEPT_S,
            lingering_time=_LINGER_S,
            max_headers=_FIELDS,
            max_field_size=_FIELD_BYTES,
            max_line_size=_LINE_BYTES,
            read_bufsize=BUFFER_BYTES,
            shutdown_timeout=_SHUTDOWN_S,
        )
        await runner.setup()
        assert runner.server is not None
        try:
            async with asyncio.TaskGroup() as tasks:
                guards = [
                    tasks.create_task(self._accept(listening, runner.server), name="accept"),
                    tasks.create_task(self._watch(), name="connections"),
                ]
                try:
                    yield
                finally:
                    for guard in guards:
                        guard.cancel()
        finally:
            listening.close()
            await runner.cleanup()
            for connection in self._connections.values():
                connection.end()
            self._connections.clear()
            await asyncio.sleep(0)  # transports tell their protocols in the next round

    # --- who comes ------------------------------------------------------------------------------

    async def _accept(
        self, listening: socket.socket, serve: Callable[[], web.RequestHandler]
    ) -> None:
        """Accept until cancelled; what is still in a handshake then is closed."""
        async with asyncio.TaskGroup() as greetings:
            while True:
                await _readable(listening)
                # a crowd at the door must not keep those inside from being served, nor fill the
                # kernel's queue: to send somebody away is quick
                let_in = 0
                for _ in range(_LOOKED_AT):
                    try:
                        accepted, address = listening.accept()
                    except OSError as error:
                        if error.errno in _EXHAUSTED:
                            log.warning("cannot accept connections for now: %s", error.strerror)
                            await asyncio.sleep(_PAUSE_S)
                        break
                    accepted.setblocking(False)
                    host, now = plain_host(address[0]), time.monotonic()
                    connection = Connection(accepted, host, now, serve())
                    if not self._lets_in(connection):
                        accepted.close()
                        continue
                    greeting = greetings.create_task(self._greet(connection), name="greeting")
                    # also of a task that is cancelled before it begins
                    greeting.add_done_callback(partial(_close_unless_open, connection))
                    let_in += 1
                    if let_in == _LET_IN:
                        break

    def _lets_in(self, new: Connection) -> bool:
        """Count a new connection, and drop one where there are too many; False if it is that."""
        is_due = self._rates.allows(self._owner(new), new.since)
        if not is_due or not (new.host in self._known or self._crowd.allows("", new.since)):
            self._count(new, f"more than {self._accepts_per_s:g} connections a second")
            return False
        self._sweep()
        self._connections[new.handler] = new
        everybody = list(self._connections.values())
        silent = [other for other in everybody if not other.has_asked]
        if len(silent) > self._most_silent:
            self._drop(
                self._greediest(silent)[0], f"more than {self._most_silent} that ask nothing"
            )
        elif len(everybody) > self._most:
            crowd = self._greediest(everybody)
            # the silent first, the longest silent of them; else the newest where they have spoken,
            # so that who was here keeps its place, and the oldest where the newest may speak yet
            silent = [other for other in crowd if not other.has_asked and other is not new]
            victim = (silent or crowd)[0 if silent or crowd[0].host not in self._known else -1]
            self._drop(victim, f"more than {self._most} connections")
        return new.handler in self._connections

    def _owner(self, connection: Connection) -> str:
        """The address, or the group of them, that a connection counts for."""
        host = connection.host
        return host if host in self._known else address_group(host)

    def _greediest(self, connections: list[Connection]) -> list[Connection]:
        """Those of the address that has most beyond its due, oldest first.

        Of equals it is the one that spoke last for the first time.
        """
        counts = Counter(map(self._owner, connections))

        def greed(owner: str) -> tuple[int, float]:
            since = self._known.get(owner)
            return (counts[owner], 0.0) if since is None else (max(counts[owner] - DUE, 0), since)

        greediest = max(counts, key=greed)
        return [connection for connection in connections if self._owner(connection) == greediest]

    async def _greet(self, connection: Connection) -> None:
        """Open a connection, by a handshake where there is a key."""
        loop, handshake_s = asyncio.get_running_loop(), HANDSHAKE_S if self._context else None
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                if self._context is not None and not await _speaks_tls(connection.socket):
                    raise WireError("spoke no TLS to a node that has a key")
                connection.transport, _ = await loop.connect_accepted_socket(
                    lambda: connection.handler,
                    connection.socket,
                    ssl=self._context,
                    ssl_handshake_timeout=handshake_s,
                    ssl_shutdown_timeout=_SHUTDOWN_S if self._context else None,
                )
            shaken = connection.transport.get_extra_info("ssl_object")
            if shaken is not None:
                from p2pfl.lan.certificates import peer_node

                connection.peer = peer_node(shaken)
            return
        except PeerError as error:
            fault = error.with_traceback(None)
        except OSError as error:
            _let_go(error)
            is_late = type(error) is TimeoutError
            why = f"no handshake within {HANDSHAKE_S:g} s" if is_late else handshake_failure(error)
            fault = WireError(why)
        # what was dropped by us was counted before
        if self._connections.pop(connection.handler, None) is not None:
            self._service.on_malformed(join(connection.host, 0), fault)
        if connection.transport is not None:
            connection.end()

    # --- who asks -------------------------------------------------------------------------------

    async def rate_limit(self, request: web.Request) -> str:
        """Wait until whoever has sent this complete request head may look at this node.

        Returns:
            The id in its certificate, "" where there is none.

        Raises:
            web.HTTPForbidden: it is banned; or its connection was closed a moment ago, or is now
                because its certificate has ended, and no answer reaches it.
        """
        node = await self._due(request)
        if self._is_banned(node):
            raise web.HTTPForbidden(text=f"{node} {IS_BANNED}\n")
        return node

    async def rate_limit_packet(self, request: web.Request) -> str:
        """As `rate_limit`; of who is banned the service refuses a packet, in words of its own.

        Raises:
            web.HTTPForbidden: as `rate_limit`; or its certificate is not that of a node.
        """
        connection = self._connections.get(request.protocol)
        peer = None if connection is None else connection.peer
        if peer is not None and not peer.takes_part:
            raise web.HTTPForbidden(text=f"{peer.node} {_MAY_LOOK}\n")
        return await self._due(request)

    async def _due(self, request: web.Request) -> str:
        """Wait for the turn of who asks; gives the id in its certificate."""
        connection = self._connections.get(request.protocol)
        peer = None if connection is None else connection.peer
        if connection is not None and peer is not None and peer.is_over(self._wall()):
            self._drop(connection, HAS_ENDED)
            connection = None
        if connection is None:
            raise web.HTTPForbidden
        connection.has_asked = True
        now = time.monotonic()
        owner = connection.host if connection.host in self._known else ""
        due = max(self._turns.get(owner, 0.0), now - _BURST_S)
        self._turns[owner] = due + 1 / self._asks_per_s
        if due > now:
            await asyncio.sleep(due - now)
        return "" if peer is None else peer.node

    def spoke(self, request: web.Request) -> None:
        """The service took a packet that came so: its address is due its part from now on."""
        connection = self._connections.get(request.protocol)
        if connection is None:
            return
        # whoever spoke last stands last, with when it spoke first
        since = self._known.pop(connection.host, time.monotonic())
        if len(self._known) >= self._most_known:
            del self._known[next(iter(self._known))]
        self._known[connection.host] = since

    async def _watch(self) -> None:
        """Close what is silent, or reads no answer, for too long, until cancelled.

        So is what goes on under a certificate that has ended, or whose owner was banned since: an
        answer may be a stream.
        """
        while True:
            await asyncio.sleep(_EVERY_S)
            self._sweep()
            now, now_wall = time.monotonic(), self._wall()
            for one in list(self._connections.values()):
                if not one.has_asked and now - one.since > self._patience_s:
                    self._drop(one, f"asked nothing for {self._patience_s:g} s")
                elif one.peer is not None and one.peer.is_over(now_wall):
                    self._drop(one, HAS_ENDED)
                elif one.peer is not None and self._is_banned(one.peer.node):
                    self._drop(one, IS_BANNED)
                elif one.is_stalled(now, self._unread_s):
                    self._drop(one, f"read no answer for {self._unread_s:.0f} s")

    def _sweep(self) -> None:
        for connection in [one for one in self._connections.values() if one.is_gone]:
            del self._connections[connection.handler]
        hosts = {connection.host for connection in self._connections.values()}
        for host in self._turns.keys() - hosts - {""}:
            del self._turns[host]

    def _drop(self, connection: Connection, why: str) -> None:
        del self._connections[connection.handler]
        self._count(connection, why)
        connection.end()

    def _count(self, connection: Connection, why: str) -> None:
        self._service.on_malformed(join(connection.host, 0), WireError(why))

    def _is_ours(self, record: logging.LogRecord) -> bool:
        """Whether aiohttp says something that is not of a stranger's bad HTTP, which is counted."""
        error = record.exc_info[1] if record.exc_info else None
        if not isinstance(error, HttpProcessingError):
            return log.isEnabledFor(record.levelno)
        remote = record.args[0] if isinstance(record.args, tuple) and record.args else ""
        fault = WireError(f"not HTTP: {type(error).__name__}")
        self._service.on_malformed(join(plain_host(str(remote)), 0), fault)
        return False


# --- sockets and addresses ----------------------------------------------------------------------


def _close_unless_open(connection: Connection, _: asyncio.Task[None]) -> None:
    if connection.transport is None:
        connection.socket.close()


async def _speaks_tls(accepted: socket.socket) -> bool:
    """Await its first byte; who speaks plain text is told in plain text what it should do."""
    await _readable(accepted)
    first = accepted.recv(1, socket.MSG_PEEK)
    if first and first != _TLS_HANDSHAKE:
        with suppress(OSError):
            # closed with bytes unread, a connection is reset and the words are lost
            accepted.recv(1 << 16)
            accepted.send(_NOT_HTTPS)
            accepted.shutdown(socket.SHUT_WR)
        return False
    return True


async def _readable(listening: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    has_come = asyncio.Event()
    loop.add_reader(listening, has_come.set)
    try:
        await has_come.wait()
    finally:
        loop.remove_reader(listening)


def _let_go(error: BaseException | None) -> None:
    """Free what a failed handshake held, at once.

    Its frames and their error hold each other, and 256 KiB of buffer with them: until the collector
    comes, strangers could fill the memory.
    """
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def abort(handler: web.RequestHandler) -> None:
    """Close a connection at once, whatever the other end has not read yet."""
    transport = handler.transport
    handler.force_close()
    if isinstance(transport, asyncio.WriteTransport):
        transport.abort()


def plain_host(host: str) -> str:
    """IPv4 seen through a dual-stack socket is written as IPv4."""
    return host.removeprefix("::ffff:")


def holder_to_evict(holders: Iterable[str], asker: str) -> str | None:
    """Who holds most of all places, and is to leave one to `asker`; None where nobody has to."""
    counts = Counter(holders)
    greediest, most = counts.most_common(1)[0]
    return greediest if most > counts[asker] + 1 else None


def address_group(host: str) -> str:
    """One device may take any address of its /64, or of a link, so they count as one."""
    plain, _, link = host.partition("%")
    try:
        address = ipaddress.ip_address(plain)
    except ValueError:
        return host
    if address.version == 4 or address.is_loopback:
        return host
    return f"{ipaddress.ip_network((plain, 64), strict=False)}%{link}"
