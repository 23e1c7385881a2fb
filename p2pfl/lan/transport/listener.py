"""Admission control for inbound connections: limits, TLS handshakes and timeouts.

A connection is counted, and in a swarm with a key completes a TLS handshake, before HTTP sees it.
Few connections may be silent (no request yet), and the oldest of them is evicted first, since an
honest peer sends its request within a round trip.

An address is *known* once the service has accepted a packet from it, and then has a few reserved
connections. At the limit, the address furthest above its reserve loses one, so a device can use
spare capacity but cannot starve others. Unknown IPv6 addresses count as one per /64 and link.

A caller that names a key in its TLS server name gets a handshake under that key, if the node has
it: an earlier one, or that of a pairing code. Such a connection serves only to hand a key over.

Connections are closed when their certificate expires. A rejected connection only increments a fault
counter: it is not logged and does not delay other peers.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import re
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Protocol

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from p2pfl.config import LimitsConfig
from p2pfl.core.limits import RateLimiter, put_bounded
from p2pfl.errors import DeviceError, PeerError, WireError
from p2pfl.lan.addresses import join
from p2pfl.lan.transport.bodies import CHUNK_BYTES, transfer_timeout_s
from p2pfl.lan.transport.outgoing import IS_BANNED, drop_frames, handshake_failure
from p2pfl.lan.transport.readiness import Readiness
from p2pfl.lan.transport.sockets import ListeningSockets
from p2pfl.machine.forks import close_on_fork
from p2pfl.machine.worker import background
from p2pfl.ports import Service
from p2pfl.runtime.work import MOST_ADDED_S, STALLED_S, RunningTimeout

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials, PeerNode
    from p2pfl.lan.credentials.keys import SwarmKey

log = logging.getLogger(__name__)

type Wall = Callable[[], float]
"""Returns Unix seconds; used only for certificate expiry."""

type Ban = Callable[[str], bool]
"""Returns whether the node with this id is banned."""

HANDSHAKE_S = 5.0
"""Timeout of a TLS handshake; a slow wireless link needs about one second."""

ACCEPTS_PER_S, HANDSHAKES_PER_S = 64.0, 16.0
"""New connections per address and second, without and with TLS; bursts may be twice as large.

A handshake takes a few milliseconds on a small device. Peers reuse their connections, so even a
hundred nodes that start together on one device reach a hub promptly.
"""

UNKNOWN_RATE_FACTOR = 4
"""All unknown addresses together get the connection rate of this many addresses."""

RESERVED_CONNECTIONS = 8
"""Connections reserved for each known address: as many as a peer opens."""

PEERS_PER_ADDRESS = 8
"""The request rate of one address, or of all unknown ones together, in multiples of a peer's.

Faster requests are delayed. This bounds floods that evade per-node limits by changing ids: a
request takes about 0.3 ms, so 800 per second use a quarter of a core. The delay is at most the
number of connections divided by that rate, which is less than the probe timeout.
"""

BUFFER_BYTES = 1 << 17
"""Read-ahead for a body; aiohttp buffers up to twice this much."""

_SILENT_MIN, _BURST_S, _EVERY_S = 8, 0.25, 1.0
_ACCEPT_BATCH, _ADMIT_BATCH, _PAUSE_S = 64, 4, 0.25
_FIELDS, _FIELD_BYTES, _LINE_BYTES = 40, 4096, 1024
_KEEPALIVE_S, _LINGER_S, _SHUTDOWN_S = 75.0, 2.0, 1.0
_EXHAUSTED = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_TLS_HANDSHAKE = b"\x16"
_HELLO_BYTES, _HANDOVER_S = 2048, 20.0
_NAMED_KEY = re.compile(rb"([0-9a-f]{16})\.keys\.p2pfl")

_EXPIRED = "its certificate expired after it connected"
_READ_ONLY = "has a read-only certificate and cannot take part"
_KEYED = (
    "this node is in a swarm with a key: start yours with --join and a code from `p2pfl pair`, or "
    "with --key-file, in a strict swarm with --cert"
)
_NOT_HTTPS = (
    f"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: {len(_KEYED) + 1}\r\n"
    f"Content-Type: text/plain\r\n\r\n{_KEYED}\n"
).encode()


class Handover(Protocol):
    """What a listener must know of a swarm whose key can change."""

    def credentials_for(self, tag: str) -> Credentials | None:
        """This node's credentials under the key with this tag; None if it has no such key."""

    def is_withholding(self) -> bool:
        """Return whether the node exchanges no packets under its present key."""

    def is_locked_out(self, node: str) -> bool:
        """Whether an id is refused under the current key too."""


def server_name_for(tag: str) -> str:
    """The TLS server name of a connection that hands a key over, under the key with this tag."""
    return f"{tag}.keys.p2pfl"


def tag_named_in(hello: bytes) -> str | None:
    """The tag that `server_name_for` has put into the untrusted first message of a handshake."""
    named = _NAMED_KEY.search(hello)
    return None if named is None else named[1].decode()


@dataclass(eq=False, slots=True)
class Connection:
    """One inbound connection.

    Attributes:
        socket: the accepted socket.
        host: the remote address.
        since: time of acceptance, monotonic seconds.
        handler: its aiohttp protocol.
        handshake: the task of its TLS handshake, while that lasts.
        is_handed_over: the event loop owns the socket, and alone may close it.
        transport: None until the handshake is complete.
        peer: the identity in its certificate; None without TLS.
        handover_key: the key under which it was made, if it serves only to hand a key over.
        has_requested: it has sent a complete request head.
        unread_bytes, unread_since: size of the write buffer, and when it last made progress.
    """

    socket: socket.socket
    host: str
    since: float
    handler: web.RequestHandler
    handshake: asyncio.Task[None] | None = None
    is_handed_over: bool = False
    transport: asyncio.Transport | None = None
    peer: PeerNode | None = None
    handover_key: SwarmKey | None = None
    has_requested: bool = False
    unread_bytes: int = 0
    unread_since: float = 0.0
    _stalled_before_s: float = field(default_factory=lambda: STALLED_S.get()())

    def running_s(self, now: float) -> float:
        """Its age without this node's stalls, during which a request may have waited unread."""
        return now - self.since - min(STALLED_S.get()() - self._stalled_before_s, MOST_ADDED_S)

    @property
    def is_closed(self) -> bool:
        """Whether either side has closed the connection."""
        if self.transport is None or not self.transport.is_closing():
            return False
        # TLS has a shutdown timeout; plain TCP can wait for ever to flush its buffer
        return self.peer is not None or self.transport.get_write_buffer_size() == 0

    def is_stalled(self, now: float, timeout_s: float) -> bool:
        """Whether the peer has read nothing for `timeout_s`; must be polled regularly."""
        before, self.unread_bytes = self.unread_bytes, 0
        # a closing TLS transport has no buffer
        if self.transport is not None and (self.peer is None or not self.transport.is_closing()):
            self.unread_bytes = self.transport.get_write_buffer_size()
        if self.unread_bytes == 0 or self.unread_bytes < before or before == 0:
            self.unread_since = now
        return now - self.unread_since > timeout_s

    def close(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        if self.transport is None:
            if self.handshake is not None:  # on Windows, a shutdown need not wake the reader
                self.handshake.cancel()
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)
        else:
            abort(self.handler)


class Listener:
    """Accepts connections for an HTTP server and enforces the limits on them.

    Args:
        service: counts the faults.
        limits: connection count, request rate and timeouts.
        credentials: enable mutual TLS.
        wall: Unix seconds.
        is_banned: checked periodically for the owner of each certificate.
        handover: None unless the swarm is keyed.
    """

    def __init__(
        self,
        service: Service,
        limits: LimitsConfig,
        credentials: Credentials | None,
        wall: Wall,
        is_banned: Ban,
        handover: Handover | None = None,
    ) -> None:
        self._service = service
        self._wall = wall
        self._is_banned = is_banned
        self._credentials = credentials
        self._handover = handover
        self._idle_timeout_s = limits.idle_timeout_s
        # twice the chunk timeout, so that the handler that sends a body times out first
        self._unread_s = 2 * transfer_timeout_s(CHUNK_BYTES, limits)
        self._max_connections = limits.connections
        self._max_silent = min(max(limits.connections // 4, _SILENT_MIN), limits.connections)
        self._accepts_per_s = ACCEPTS_PER_S if credentials is None else HANDSHAKES_PER_S
        self._rates = RateLimiter(self._accepts_per_s, limits.max_peers)
        self._unknown_rate = RateLimiter(UNKNOWN_RATE_FACTOR * self._accepts_per_s, 1)
        self._known: dict[str, float] = {}  # address -> when it became known
        self._max_known = limits.max_peers
        self._requests_per_s = PEERS_PER_ADDRESS * limits.requests_per_peer_per_s
        self._next_request_at: dict[str, float] = {}
        self._connections: dict[web.RequestHandler, Connection] = {}
        self._readiness = Readiness()

    @asynccontextmanager
    async def serve(self, app: web.Application, listening: ListeningSockets) -> AsyncIterator[None]:
        """Serve `app` while the context is open, then close the sockets."""
        # a private logger at DEBUG level, so that the filter sees every record
        server_log = logging.Logger(f"{__name__}.server", logging.DEBUG)
        server_log.parent = log
        server_log.addFilter(self._filter_log)
        if self._handover is not None:
            app.on_response_prepare.append(self._end_handover)
        runner = web.AppRunner(
            app,
            access_log=None,
            logger=server_log,
            auto_decompress=False,
            keepalive_timeout=_KEEPALIVE_S,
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
            accept = listening.run(partial(self._accept, serve=runner.server))
            async with background(
                accept=accept, connections=self._watch(), readiness=self._readiness.run()
            ):
                yield
        finally:
            listening.close()
            await runner.cleanup()
            for connection in self._connections.values():
                connection.close()
            self._connections.clear()
            await asyncio.sleep(0)  # let transports call connection_lost

    # --- connections -----------------------------------------------------------------------------

    async def _accept(
        self, listening: socket.socket, serve: Callable[[], web.RequestHandler]
    ) -> None:
        """Accept connections until cancelled; unfinished handshakes are then closed."""
        async with asyncio.TaskGroup() as handshakes:
            while True:
                await self._readiness.wait(listening)
                # Admit few per iteration, so that a flood cannot starve open connections. Rejecting
                # is cheap, and keeps the kernel's backlog short.
                admitted = 0
                for _ in range(_ACCEPT_BATCH):
                    try:
                        accepted, address = listening.accept()
                    except OSError as error:
                        if error.errno in _EXHAUSTED:
                            log.warning("cannot accept connections for now: %s", error.strerror)
                            await asyncio.sleep(_PAUSE_S)
                        break
                    close_on_fork(accepted)
                    accepted.setblocking(False)
                    host, now = plain_host(address[0]), time.monotonic()
                    connection = Connection(accepted, host, now, serve())
                    if not self._admit(connection):
                        accepted.close()
                        continue
                    handshake = handshakes.create_task(
                        self._handshake(connection), name="handshake"
                    )
                    connection.handshake = handshake if self._credentials else None
                    # runs even if the task is cancelled before it starts
                    handshake.add_done_callback(partial(_close_unless_open, connection))
                    admitted += 1
                    if admitted == _ADMIT_BATCH:
                        break

    def _admit(self, new: Connection) -> bool:
        """Register a connection, evicting one if a limit is exceeded; False if it is rejected."""
        is_allowed = self._rates.allows(self._owner(new), new.since)
        if not is_allowed or not (
            new.host in self._known or self._unknown_rate.allows("", new.since)
        ):
            self._count_fault(new, f"more than {self._accepts_per_s:g} connections a second")
            return False
        self._sweep()
        self._connections[new.handler] = new
        connections = list(self._connections.values())
        silent = [other for other in connections if not other.has_requested]
        if len(silent) > self._max_silent:
            self._drop(
                self._eviction_candidates(silent)[0],
                f"more than {self._max_silent} silent connections",
            )
        elif len(connections) > self._max_connections:
            candidates = self._eviction_candidates(connections)
            # Evict the oldest silent connection. Otherwise a known address loses its newest, to
            # keep established ones, and an unknown address its oldest, to give the new one a
            # chance.
            silent = [other for other in candidates if not other.has_requested and other is not new]
            victim = (silent or candidates)[
                0 if silent or candidates[0].host not in self._known else -1
            ]
            self._drop(victim, f"more than {self._max_connections} connections")
        return new.handler in self._connections

    def _owner(self, connection: Connection) -> str:
        """The address or address group that a connection is charged to."""
        host = connection.host
        return host if host in self._known else address_group(host)

    def _eviction_candidates(self, connections: list[Connection]) -> list[Connection]:
        """The connections of the address furthest above its reserve, oldest first.

        Ties go against the address that became known last.
        """
        counts = Counter(map(self._owner, connections))

        def excess(owner: str) -> tuple[int, float]:
            if owner not in self._known:
                return counts[owner], 0.0
            return max(counts[owner] - RESERVED_CONNECTIONS, 0), self._known[owner]

        largest = max(counts, key=excess)
        return [connection for connection in connections if self._owner(connection) == largest]

    async def _handshake(self, connection: Connection) -> None:
        """Attach a connection to its handler, after a TLS handshake if one is required."""
        loop, context = asyncio.get_running_loop(), None
        try:
            async with RunningTimeout(HANDSHAKE_S, MOST_ADDED_S):
                if self._credentials is not None:
                    await self._readiness.wait(connection.socket)
                    if not _speaks_tls(connection.socket):
                        raise WireError("spoke no TLS to a node that has a key")
                    context = (self._named_by(connection) or self._credentials).server_context()
                connection.is_handed_over = True
                connection.transport, _ = await loop.connect_accepted_socket(
                    lambda: connection.handler,
                    connection.socket,
                    ssl=context,
                    ssl_handshake_timeout=HANDSHAKE_S + MOST_ADDED_S if context else None,
                    ssl_shutdown_timeout=_SHUTDOWN_S if context else None,
                )
            tls = connection.transport.get_extra_info("ssl_object")
            if tls is not None:
                from p2pfl.lan.credentials.certificates import peer_node

                connection.peer = peer_node(tls)
            return
        except asyncio.CancelledError:
            # asyncio has closed the transport, but on Windows a request may still be delivered
            connection.handler.force_close()
            raise
        except PeerError as error:
            fault = error.with_traceback(None)
        except OSError as error:
            drop_frames(error)
            is_late = type(error) is TimeoutError
            why = f"no handshake within {HANDSHAKE_S:g} s" if is_late else handshake_failure(error)
            fault = WireError(why)
        # an evicted connection has been counted already
        if self._connections.pop(connection.handler, None) is not None:
            self._service.on_malformed(join(connection.host, 0), fault)
        if connection.transport is not None:
            connection.close()

    def _named_by(self, connection: Connection) -> Credentials | None:
        """Return the credentials under the key that a caller's first message names, if any.

        The name only chooses which authority the caller's certificate must be of.
        """
        hello = connection.socket.recv(_HELLO_BYTES, socket.MSG_PEEK)
        if self._handover is None or (tag := tag_named_in(hello)) is None:
            return None
        if (credentials := self._handover.credentials_for(tag)) is not None:
            connection.handover_key = credentials.swarm_key
        return credentials

    async def _end_handover(self, request: web.Request, response: web.StreamResponse) -> None:
        """Give one answer only, since a request for no route would pass no rate limit."""
        connection = self._connections.get(request.protocol)
        if connection is not None and connection.handover_key is not None:
            response.force_close()

    def end_connections(self) -> None:
        """Close what was opened under the key before, except for what hands a key over."""
        for connection in list(self._connections.values()):
            if connection.handover_key is None:
                del self._connections[connection.handler]
                connection.close()

    # --- requests --------------------------------------------------------------------------------

    async def rate_limit(self, request: web.Request) -> str:
        """Authorise a read request and wait until the rate limit allows it.

        Returns:
            The node id in the client's certificate, or "" without TLS.

        Raises:
            web.HTTPForbidden: the client is banned, its certificate has expired, or its connection
                was just closed.
        """
        node = await self._wait_for_rate(request)
        if self._is_banned(node):
            raise web.HTTPForbidden(text=f"{node} {IS_BANNED}\n")
        return node

    async def rate_limit_packet(self, request: web.Request) -> str:
        """Like `rate_limit`, for packets; those of banned nodes are refused by the service.

        Raises:
            web.HTTPForbidden: as in `rate_limit`, or the certificate is read-only, or the key was
                replaced.
        """
        connection = self._connections.get(request.protocol)
        peer = None if connection is None else connection.peer
        if peer is not None and not peer.takes_part:
            raise web.HTTPForbidden(text=f"{peer.node} {_READ_ONLY}\n")
        if self._handover is not None and self._handover.is_withholding():
            raise web.HTTPForbidden(text="this key was replaced\n")
        return await self._wait_for_rate(request)

    async def rate_limit_handover(self, request: web.Request) -> tuple[str, SwarmKey]:
        """Like `rate_limit`, for a request for a key; also return the one that was shown.

        Raises:
            web.HTTPForbidden: as in `rate_limit`, or it is read-only, or has named no key.
        """
        connection = self._connections.get(request.protocol)
        if not (connection and connection.handover_key and connection.peer):
            raise web.HTTPForbidden
        node = await self._wait_for_rate(request, is_handover=True)
        if self._is_banned(node) or not connection.peer.takes_part:
            raise web.HTTPForbidden
        return node, connection.handover_key

    async def _wait_for_rate(self, request: web.Request, *, is_handover: bool = False) -> str:
        """Wait for the rate limit; return the node id in the client's certificate."""
        connection = self._connections.get(request.protocol)
        peer = None if connection is None else connection.peer
        if connection is not None and not is_handover and self._lacks_key(connection):
            self._drop(connection, "is locked out, or has only a code or an earlier key")
            connection = None
        if connection is not None and peer is not None and peer.is_expired(self._wall()):
            self._drop(connection, _EXPIRED)
            connection = None
        if connection is None:
            raise web.HTTPForbidden
        connection.has_requested = True
        now = time.monotonic()
        owner = connection.host if connection.host in self._known else ""
        due = max(self._next_request_at.get(owner, 0.0), now - _BURST_S)
        self._next_request_at[owner] = due + 1 / self._requests_per_s
        if due > now:
            await asyncio.sleep(due - now)
            if request.protocol not in self._connections:  # as after a change of key
                raise web.HTTPForbidden
        return "" if peer is None else peer.node

    def _lacks_key(self, connection: Connection) -> bool:
        if self._handover is None or connection.peer is None:
            return connection.handover_key is not None
        return bool(connection.handover_key) or self._handover.is_locked_out(connection.peer.node)

    def mark_known(self, request: web.Request) -> None:
        """Mark the request's address as known, after the service has accepted its packet."""
        connection = self._connections.get(request.protocol)
        if connection is None:
            return
        # move it to the end of the LRU order, keeping its timestamp
        since = self._known.get(connection.host, time.monotonic())
        put_bounded(self._known, connection.host, since, self._max_known)

    async def _watch(self) -> None:
        """Periodically close silent and stalled connections, until cancelled.

        Expiry and bans are checked here too, because a response may be an endless stream.
        """
        while True:
            await asyncio.sleep(_EVERY_S)
            self._sweep()
            now, now_wall = time.monotonic(), self._wall()
            for one in list(self._connections.values()):
                if not one.has_requested and one.running_s(now) > self._idle_timeout_s:
                    self._drop(one, f"sent no request for {self._idle_timeout_s:g} s")
                elif one.handover_key is not None and now - one.since > _HANDOVER_S:
                    self._drop(one, f"took more than {_HANDOVER_S:g} s to ask for a key")
                elif one.peer is not None and one.peer.is_expired(now_wall):
                    self._drop(one, _EXPIRED)
                elif one.peer is not None and self._is_banned(one.peer.node):
                    self._drop(one, IS_BANNED)
                elif one.is_stalled(now, self._unread_s):
                    self._drop(one, f"read no reply for {self._unread_s:.0f} s")

    def _sweep(self) -> None:
        for connection in [one for one in self._connections.values() if one.is_closed]:
            del self._connections[connection.handler]
        hosts = {connection.host for connection in self._connections.values()}
        for host in self._next_request_at.keys() - hosts - {""}:
            del self._next_request_at[host]

    def _drop(self, connection: Connection, why: str) -> None:
        del self._connections[connection.handler]
        self._count_fault(connection, why)
        connection.close()

    def _count_fault(self, connection: Connection, why: str) -> None:
        self._service.on_malformed(join(connection.host, 0), WireError(why))

    def _filter_log(self, record: logging.LogRecord) -> bool:
        """Filter aiohttp's log: malformed HTTP is counted as a peer's fault instead of logged."""
        error = record.exc_info[1] if record.exc_info else None
        if isinstance(error, MemoryError | DeviceError):  # the service has seen it, and stops
            return False
        if not isinstance(error, HttpProcessingError):
            return log.isEnabledFor(record.levelno)
        remote = record.args[0] if isinstance(record.args, tuple) and record.args else ""
        fault = WireError(f"not HTTP: {type(error).__name__}")
        self._service.on_malformed(join(plain_host(str(remote)), 0), fault)
        return False


# --- sockets and addresses ----------------------------------------------------------------------


def _close_unless_open(connection: Connection, _: asyncio.Task[None]) -> None:
    connection.handshake = None
    if not connection.is_handed_over:
        connection.socket.close()
    elif connection.transport is None:
        connection.close()


def _speaks_tls(accepted: socket.socket) -> bool:
    """Check whether the first byte starts a TLS handshake; if not, reply with a plain-text hint."""
    first = accepted.recv(1, socket.MSG_PEEK)
    if first and first != _TLS_HANDSHAKE:
        with suppress(OSError):
            # closing with unread data would reset the connection and lose the hint
            accepted.recv(1 << 16)
            accepted.send(_NOT_HTTPS)
            accepted.shutdown(socket.SHUT_WR)
        return False
    return True


def abort(handler: web.RequestHandler) -> None:
    """Close a connection immediately, discarding unsent data."""
    transport = handler.transport
    if transport is not None:
        transport.abort()
    handler.force_close()


def plain_host(host: str) -> str:
    """Unwrap the IPv4-mapped address of a dual-stack socket."""
    return host.removeprefix("::ffff:")


def holder_to_evict(holders: Iterable[str], requester: str) -> str | None:
    """The holder of most slots, if it has at least two more than `requester`; otherwise None."""
    counts = Counter(holders)
    largest, most = counts.most_common(1)[0]
    return largest if most > counts[requester] + 1 else None


def address_group(host: str) -> str:
    """Group IPv6 addresses by /64 and link, since one device can use any address in them."""
    plain, _, link = host.partition("%")
    try:
        address = ipaddress.ip_address(plain)
    except ValueError:
        return host
    if address.version == 4 or address.is_loopback:
        return host
    return f"{ipaddress.ip_network((plain, 64), strict=False)}%{link}"
