"""The LAN transport: HTTP/1.1 over kept-alive connections, PROTOCOL section 8.

    POST /v1/exchange | queryoutcome | probe | pull    one packet there, one packet back
    GET  /v1/status                               JSON for people and tools

What else a node serves (its page) is mounted by whoever makes the transport.

A header is small and read whole; a payload is received straight into a buffer that the node
provides, and sent from views of one, in pieces; no model-sized body is ever built. In a swarm with
a key all of it goes through mutual TLS 1.3, and nobody speaks for another: a packet's sender is the
node whose certificate the connection showed.

Rules of the file: every length is checked before a byte behind it is read; bytes that are not a
message are answered with 400, counted against their sender, and disturb nobody else; what one
connection makes us keep is bounded (`STALLED_BYTES`).
"""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from http import HTTPStatus
from typing import TYPE_CHECKING, TypeAlias

import aiohttp
import numpy as np
from aiohttp import hdrs, web
from yarl import URL

from p2pfl.config import LimitsConfig
from p2pfl.core import wire
from p2pfl.core.codecs import Bytes
from p2pfl.core.messages import Ack, Flow, Packet, Probe, Pull, unreachable_reply
from p2pfl.core.mixing import Mixing
from p2pfl.errors import (
    ConfigError,
    PeerError,
    PeerTimeout,
    PeerUnreachable,
    VersionError,
    WireError,
)
from p2pfl.lan.addresses import Ends, canonical, ends_of, join, parse
from p2pfl.lan.bodies import (
    GRACE_S,
    SMALL_BYTES,
    Body,
    Incoming,
    Patience,
    read_head,
    tune_allocator,
)
from p2pfl.lan.browsers import is_from_browser, refusal
from p2pfl.lan.cache import Cached
from p2pfl.lan.listener import (
    BUFFER_BYTES,
    Ban,
    Listener,
    Wall,
    abort,
    address_group,
    holder_to_evict,
    listen,
    plain_host,
)
from p2pfl.lan.outgoing import Outgoing, connection_error
from p2pfl.ports import Relay, Service, Traffic
from p2pfl.text import json_text

if TYPE_CHECKING:
    from p2pfl.lan.certificates import Credentials

log = logging.getLogger(__name__)

Mount: TypeAlias = Callable[[web.Application, Service, Listener], None]
"""Adds routes for `Service`, whose handlers await `Listener.rate_limit`, before the node serves."""

_CONNECT_S = 1.0
_CONNECT_TLS_S = 2.0
_FORWARD_S, _NOT_REACHED_S = 0.5, 0.6
_PULLS_AT_ONCE = 4
"""Each is answered with a model of its own, however slowly it is read."""
_VERSION_REFUSAL = re.compile(r"version is [0-9]+, expected ([0-9]{1,9})")
"""How every release rejects another protocol version; this wording must not change."""
_VERSION_WARNINGS_MAX = 8
_UPGRADE = "install the newer p2pfl on both devices"
_JSON = "application/json"
_PAUSED = web.RequestKey("paused", bool)

STALLED_BYTES = 2 << 20
"""What one inbound connection makes us keep at most, whatever its other end does or leaves undone.

A piece of an answer that is not read, 1 MiB, or 256 KiB held several times over by TLS; what the
parser took in and nobody asked for yet, twice `BUFFER_BYTES`; what came with one more read and
TLS's own two buffers, 256 KiB each. Payloads are not in it: they arrive in the room that the
service gives.
"""


class HttpTransport:
    """Serves one node and carries its requests.

    Args:
        bind: address to listen on; "" means every address, IPv4 and IPv6.
        port: 0 takes any free one.
        limits: what strangers may cost us.
        advertised: `host:port` at which others reach it, where that is another address.
        credentials: of a swarm with a key; None serves, and asks, whoever is there.
        mounts: what is served beside the protocol.
        wall: Unix seconds, to measure certificates by.

    Attributes:
        address: where others reach this node; the host is unspecified if it listens everywhere.
        port: where it listens.
        is_banned: which nodes are neither answered, shown anything, nor spoken to; to be set before
            `serve`, where there is a key. The service itself refuses their packets.
        names: hosts, besides addresses and this device's own name, by which it may be asked.
        relay_request: sends what a peer wants a member to be asked; `request`, or what wraps it.
    """

    def __init__(
        self,
        bind: str,
        port: int,
        limits: LimitsConfig,
        advertised: str | None = None,
        credentials: Credentials | None = None,
        mounts: Sequence[Mount] = (),
        wall: Wall = time.time,
    ) -> None:
        self.traffic = Traffic()
        self.limits = limits
        self.credentials = credentials
        self.is_banned: Ban = lambda _: False
        self.relay_request: Callable[[str, Packet, Callable[[int], Bytes]], Awaitable[Packet]]
        self.relay_request = self.request
        self._mounts = tuple(mounts)
        self._wall = wall
        self.names = {bind.lower()} - {""}
        elsewhere = None if advertised is None else canonical(advertised)
        self._socket = listen(bind, port)
        host, self.port = self._socket.getsockname()[:2]
        self.address = elsewhere or join(host, self.port)
        self._session: aiohttp.ClientSession | None = None
        self._outgoing: Outgoing | None = None
        tune_allocator()

    @property
    def authenticates(self) -> bool:
        """Whether a packet's sender is surely the node it names, relays excepted."""
        return self.credentials is not None

    def close(self) -> None:
        """Give the port back; closing twice does nothing."""
        self._socket.close()

    @asynccontextmanager
    async def serve(self, service: Service) -> AsyncIterator[None]:
        """Answer requests with `service` while the context is open."""
        app = web.Application(client_max_size=0)
        trust = self.credentials, self._wall, self.is_banned
        listener = Listener(service, self.limits, *trust)
        answering = _Answering(service, self, listener)
        app.router.add_post("/v1/{kind:exchange|queryoutcome|probe|pull}", answering.message)
        app.router.add_get("/v1/status", answering.status)
        for mount in self._mounts:
            mount(app, service, listener)
        self._outgoing = Outgoing(*trust)
        patience_s = _CONNECT_S if self.credentials is None else _CONNECT_TLS_S
        async with listener.serve(app, self._socket):
            try:
                async with aiohttp.ClientSession(
                    connector=self._outgoing,
                    cookie_jar=aiohttp.DummyCookieJar(),
                    timeout=aiohttp.ClientTimeout(total=None, sock_connect=patience_s),
                    skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding"),
                    auto_decompress=False,
                    read_bufsize=BUFFER_BYTES,
                    response_class=_Response,
                ) as self._session:
                    yield
            finally:
                self._session = self._outgoing = None

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        """Send a packet and await the answer; see `ports.Transport`."""
        if self._session is None:
            raise PeerUnreachable("this node is not serving any more")
        body = Body(packet, self.traffic, is_sealed=self.authenticates)
        headers = {hdrs.CONTENT_TYPE: "application/msgpack", hdrs.CONTENT_LENGTH: str(body.size)}
        url = self._url(address, wire.name_of(packet.body))
        is_connected = False
        try:
            async with self._session.post(
                url, data=body, headers=headers, allow_redirects=False
            ) as response:
                is_connected = True
                assert isinstance(response, _Response)
                if response.status != HTTPStatus.OK:
                    text = (await response.content.read(256)).decode(errors="replace").strip()
                    if theirs := _VERSION_REFUSAL.match(text):
                        raise VersionError(
                            f"it runs another version of p2pfl (protocol {theirs[1]} there, "
                            f"{wire.VERSION} here)"
                        )
                    raise PeerTimeout(f"{address} answered {response.status}: {text}")
                content, length = response.content, response.content_length
                head = await read_head(content, length, self.limits, self.traffic)
                if self.authenticates:
                    self._check_speaker(response, packet, head.packet)
                if response.ends is not None:
                    head = replace(head, packet=response.ends.packet(head.packet, url.port))
                buffer = (room or _new)(head.payload_bytes) if head.payload_bytes else _new(0)
                answer = head.with_payload(buffer)
                arriving = Incoming(content, head, buffer, self.traffic)
                mixing = begin(answer) if begin is not None else None
                if mixing is None:
                    await arriving.all()
                    return answer
                try:
                    while received := await arriving.chunk():
                        mixing.advance(received)
                finally:
                    mixing.abort()
                return answer
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            found = connection_error(error)
            raise type(found)(f"cannot connect to {address}: {found}") from None
        except (aiohttp.ClientError, OSError) as error:
            raise PeerTimeout(f"{address} broke off: {error or type(error).__name__}") from None
        except (UnicodeError, ValueError) as error:
            if is_connected:
                raise  # not of the address: a bug, which is not to look like a peer's fault
            # a name that the resolver cannot even write down
            raise PeerUnreachable(f"'{address[:80]}' cannot be asked: {error}") from None

    def _url(self, address: str, kind: str) -> URL:
        """Where to ask; an address that peers told may be any text.

        Raises:
            PeerUnreachable: it is not host:port.
        """
        scheme = "https" if self.authenticates else "http"
        try:
            host, port = parse(address)
            return URL.build(scheme=scheme, host=host, port=port, path=f"/v1/{kind}")
        except (ConfigError, ValueError):
            raise PeerUnreachable(f"'{address[:80]}' is not host:port") from None

    def _check_speaker(self, response: _Response, asked: Packet, answer: Packet) -> None:
        """Nobody answers for another, but whoever was asked to probe a member.

        Raises:
            PeerError: another node than was meant lives there, or the answer's sender is not the
                node whose certificate was shown.
        """
        peer = None if self._outgoing is None else self._outgoing.peer(response.shaken)
        if peer is None:
            raise WireError("an answer came without TLS")
        if asked.recipient and peer.node != asked.recipient:
            raise PeerUnreachable(f"{peer.node} lives there, not {asked.recipient}")
        is_relayed = isinstance(asked.body, Probe) and answer.sender == asked.body.target
        if answer.sender != peer.node and not is_relayed:
            raise WireError(f"answer is of {answer.sender}, the certificate of {peer.node}")


class _Response(aiohttp.ClientResponse):
    """An answer that knows which handshake its connection began with, and where it came from."""

    shaken: ssl.SSLObject | None = None
    ends: Ends | None = None

    async def start(self, connection: aiohttp.connector.Connection) -> aiohttp.ClientResponse:
        """Begin to read; a small answer gives its connection back before anybody can look at it."""
        if connection.transport is not None:
            self.shaken = connection.transport.get_extra_info("ssl_object")
            self.ends = ends_of(connection.transport)
        return await super().start(connection)


class _Answering:
    """The two pages of the protocol, for one service."""

    def __init__(self, service: Service, transport: HttpTransport, listener: Listener) -> None:
        self._service = service
        self._transport = transport
        self._listener = listener
        self._pulls: dict[web.RequestHandler, tuple[str, str]] = {}
        self._other_versions: set[str] = set()
        self._status = Cached(lambda: json_text(service.status()).encode())

    async def status(self, request: web.Request) -> web.StreamResponse:
        """What people and tools may know, as JSON."""
        await self._listener.rate_limit(request)
        if not self._transport.authenticates:
            why = refusal(request.headers, self._transport.names)
            if why is not None:
                return web.Response(status=HTTPStatus.FORBIDDEN, text=f"{why}\n")
        try:
            async with asyncio.timeout(GRACE_S):
                await request.writer.drain()
        except TimeoutError:
            fault = WireError("asks again, and reads no answer")
            return self._refused(request, web.StreamResponse(), fault, HTTPStatus.REQUEST_TIMEOUT)
        return web.Response(body=self._status(), content_type=_JSON, charset="utf-8")

    async def message(self, request: web.Request) -> web.StreamResponse:
        """One packet there, one packet back."""
        node = await self._listener.rate_limit_packet(request)
        if is_from_browser(request.headers):
            return web.Response(status=HTTPStatus.FORBIDDEN, text="pages may not speak to nodes\n")
        try:
            return await self._answered(request, node)
        finally:
            self._pulls.pop(request.protocol, None)

    async def _answered(self, request: web.Request, node: str) -> web.StreamResponse:
        response = web.StreamResponse()
        status, is_malformed = HTTPStatus.BAD_REQUEST, False
        try:
            return await self._exchange(request, response, node)
        except VersionError as error:
            self._warn_of_version(_remote(request), error)
            fault, is_malformed = WireError(f"{error}; {_UPGRADE}"), True
        except WireError as error:
            fault, is_malformed = error, True
        except TimeoutError:
            fault, status = WireError("slower than the bound on a body"), HTTPStatus.REQUEST_TIMEOUT
        except (ConnectionError, aiohttp.ClientError) as broken:
            fault = WireError(f"broke off: {type(broken).__name__}")
        finally:
            _read_on(request)
        return self._refused(request, response, fault, status, node if is_malformed else "")

    def _warn_of_version(self, host: str, error: VersionError) -> None:
        """Warn once per host, and for a few hosts only, so that strangers cannot flood the log."""
        if host not in self._other_versions and len(self._other_versions) < _VERSION_WARNINGS_MAX:
            self._other_versions.add(host)
            log.warning("%s runs another version of p2pfl (protocol %s); %s", host, error, _UPGRADE)

    def _refused(
        self,
        request: web.Request,
        response: web.StreamResponse,
        fault: WireError,
        status: HTTPStatus,
        node: str = "",
    ) -> web.StreamResponse:
        """Count a fault, of `node` where that is sure, say which, and close the connection."""
        self._service.on_malformed(join(_remote(request), 0), fault, node)
        if response.prepared or request.protocol.writing_paused:
            # too late for words: the asker finds out by QueryOutcome
            abort(request.protocol)
            return response
        refusal = web.Response(status=status, text=f"{fault}\n")
        refusal.force_close()
        return refusal

    async def _exchange(
        self, request: web.Request, response: web.StreamResponse, node: str
    ) -> web.StreamResponse:
        limits, traffic = self._transport.limits, self._transport.traffic
        async with asyncio.timeout(GRACE_S) as timeout:
            patience = Patience(timeout, limits)
            # small answers are written without waiting; whoever reads none gets no more of them
            await request.writer.drain()
            head = await read_head(request.content, request.content_length, limits, traffic)
            if wire.name_of(head.packet.body) != request.match_info["kind"]:
                raise WireError(f"{wire.name_of(head.packet.body)} at {request.path}")
            packet = ends_of(request.transport).packet(head.packet)
            head = replace(head, packet=packet)
            if self._transport.authenticates and packet.sender != node:
                # charged is whose certificate was shown, never who is spoken for
                raise WireError(f"sender is {packet.sender}, the certificate of {node}")
            refused = self._service.admit(packet)
            if refused is not None:
                return await self._send(request, response, Body(refused, traffic))
            self._listener.spoke(request)
            if isinstance(packet.body, Pull) and not self._may_pull(request, packet.sender):
                return web.Response(status=HTTPStatus.SERVICE_UNAVAILABLE, text="others pull\n")
            with self._service.room(head.payload_bytes, packet.sender) as buffer:
                # only now is its length more than a claim
                arriving = Incoming(request.content, head, buffer, traffic, patience)
                packet = head.with_payload(buffer)
                if head.payload_bytes <= SMALL_BYTES or self._service.needs_whole_payload:
                    await arriving.all()
                reply = self._service.handle(packet)
                if isinstance(reply, Relay):
                    onward = await self._forward(reply, packet.sender)
                    return await self._send(request, response, Body(onward, traffic))
                if reply.mixing is None or not isinstance(reply.packet.body, Flow):
                    await arriving.all()  # only a flow is kept, and so counted otherwise
            is_sealed = self._transport.authenticates
            body = Body(reply.packet, traffic, patience, is_sealed=is_sealed)
            mixing = reply.mixing
            if mixing is None:
                return await self._send(request, response, body)
            try:
                while received := await arriving.chunk():
                    final = mixing.advance(received)
                    if received == head.payload_bytes:
                        _read_no_more(request)
                    if body.size > SMALL_BYTES:
                        await self._open(request, response, body)
                        await body.write_until(response, final)
                for _ in mixing:
                    patience.awaits(0)
                    await asyncio.sleep(0)
            finally:
                mixing.abort()
            return await self._send(request, response, body)

    def _may_pull(self, request: web.Request, sender: str) -> bool:
        """Take one of the few places; who holds most of them gives way.

        Addresses share them first, then the members at one address.
        """
        asker = address_group(_remote(request)), sender
        if len(self._pulls) >= _PULLS_AT_ONCE:
            for by, own in enumerate(asker):
                greediest = holder_to_evict((holder[by] for holder in self._pulls.values()), own)
                if greediest is not None:
                    newest = [at for at, holder in self._pulls.items() if holder[by] == greediest][
                        -1
                    ]
                    del self._pulls[newest]
                    abort(newest)
                    break
            else:
                return False
        self._pulls[request.protocol] = asker
        return True

    async def _open(self, request: web.Request, response: web.StreamResponse, body: Body) -> None:
        if not response.prepared:
            response.content_length = body.size
            await response.prepare(request)

    async def _send(
        self, request: web.Request, response: web.StreamResponse, body: Body
    ) -> web.StreamResponse:
        if body.size <= SMALL_BYTES:
            return web.Response(body=body.whole())
        _read_no_more(request)
        await self._open(request, response, body)
        await body.write(response)
        await response.write_eof()
        return response

    async def _forward(self, wish: Relay, asker: str) -> Packet:
        """The member's own word that it lives, as it came; or ours, that it did not answer.

        Nothing else goes back, and not sooner: with what others say at an address, or this device's
        system says of it, and with how long that took, whoever asks could look around in our
        network.
        """
        clock = asyncio.get_running_loop().time
        began = clock()
        try:
            async with asyncio.timeout(_FORWARD_S):
                answer = await self._transport.relay_request(wish.address, wish.packet, _no_room)
            if isinstance(answer.body, Ack) and answer.sender == wish.packet.recipient:
                return answer
        except (PeerError, TimeoutError) as error:
            log.debug("%s, asked for %s: %s", wish.address, asker, error)
        await asyncio.sleep(began + _NOT_REACHED_S - clock())
        return unreachable_reply(wish.packet, asker)


def _remote(request: web.Request) -> str:
    return plain_host(request.remote or "")


def _read_no_more(request: web.Request) -> None:
    """Nobody asks again before the answer is read: what is sent all the same waits outside."""
    transport = request.transport
    if transport is not None and transport.is_reading():
        transport.pause_reading()
        request[_PAUSED] = True


def _read_on(request: web.Request) -> None:
    """Only where we stopped: aiohttp may have reasons of its own not to read."""
    if request.get(_PAUSED) and request.transport is not None:
        request.transport.resume_reading()


def _no_room(nbytes: int) -> Bytes:
    """A probe's answer has no payload; whoever claims one might claim any size."""
    raise WireError(f"answer to a probe has {nbytes} bytes of weights, expected none")


def _new(nbytes: int) -> Bytes:
    return np.empty(nbytes, np.uint8)
