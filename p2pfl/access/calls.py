"""The two requests that hand a key over, each on a TLS connection of its own (PROTOCOL section 8).

    POST /v1/keys   under the current or an earlier key: a ring, answered with the merged ring
    POST /v1/pair   under the key of a pairing code: answered with the invitation and the ring

The caller names its key in the TLS server name, and such a connection reaches no other route. A
refusal is status 410, with the reason as its text.
"""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, cast, get_args

import aiohttp
from aiohttp import web
from aiohttp.connector import Connection

from p2pfl.access.codes import GivenCodes
from p2pfl.access.holder import KeyHolder, RefusedError, Why
from p2pfl.access.ring import RING_BYTES_MAX, Ring
from p2pfl.core.limits import RateLimiter
from p2pfl.errors import ConfigError, PeerError, PeerTimeout, PeerUnreachable, WireError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.invitation import Invitation
from p2pfl.lan.credentials.keys import INVITATION, SwarmKey, kind_of
from p2pfl.lan.transport.forward_proxy import TUNNEL_S, ForwardProxy
from p2pfl.lan.transport.listener import Listener, server_name_for
from p2pfl.lan.transport.outgoing import Outgoing, connection_error, drop_frames
from p2pfl.lan.transport.status_request import read_body
from p2pfl.ports import Service, Traffic

KEYS_PATH, PAIR_PATH = "/v1/keys", "/v1/pair"
_CONNECT_S, _CALL_S = 2.0, 10.0
_RINGS_PER_S, _CALLERS_KEPT = 4.0, 1024
_READERS_MAX = 16
"""Rings that are being received at once; each may hold `RING_BYTES_MAX`."""

type Pairing = tuple[Invitation, Ring, str]
"""What a code brings, and the id of the node that has given it out."""


class NoRouteError(PeerError):
    """The node `node` has the key, but takes no ring: it trusts no other member."""

    def __init__(self, node: str) -> None:
        super().__init__(f"{node} takes no key ring")
        self.node = node


class Routes:
    """Answers both requests.

    Args:
        invitation: returns the current one, for a device with a good code.
        takes_rings: False keeps the key as it is, whatever a member says.
    """

    def __init__(
        self,
        holder: KeyHolder,
        codes: GivenCodes,
        invitation: Callable[[], Invitation],
        traffic: Traffic,
        *,
        takes_rings: bool,
    ) -> None:
        self._holder, self._codes, self._invitation = holder, codes, invitation
        self._traffic = traffic
        self._takes_rings = takes_rings
        self._rate = RateLimiter(_RINGS_PER_S, _CALLERS_KEPT)
        self._readers: set[str] = set()

    def mount(self, app: web.Application, _: Service, listener: Listener) -> None:
        """Add the routes to a node's server."""

        async def answer(request: web.Request) -> web.Response:
            node, key = await listener.rate_limit_handover(request)
            try:
                if request.path == PAIR_PATH:
                    response = web.Response(body=self._pair(node, key))
                else:
                    response = web.Response(body=await self._exchange(request, node, key))
            except RefusedError as refusal:
                response = web.Response(status=HTTPStatus.GONE, text=refusal.why)
            except WireError, TimeoutError, EOFError, ConnectionError:
                response = web.Response(status=HTTPStatus.BAD_REQUEST)
            self._traffic.bytes_out += response.content_length or 0
            return response

        app.router.add_post(PAIR_PATH, answer)
        if self._takes_rings:
            app.router.add_post(KEYS_PATH, answer)

    def _pair(self, node: str, key: SwarmKey) -> bytes:
        self._codes.use(key.tag, node)
        return f"{self._invitation().text}\n".encode() + self._holder.ring.encode()

    async def _exchange(self, request: web.Request, node: str, key: SwarmKey) -> bytes:
        self._holder.check(node, key)  # before anything is read
        length = request.content_length or 0
        if length > RING_BYTES_MAX:
            raise WireError(f"a key ring has more than {RING_BYTES_MAX:,} bytes")
        is_busy = node in self._readers or len(self._readers) >= _READERS_MAX
        if is_busy or not self._rate.allows(node, time.monotonic()):
            raise web.HTTPTooManyRequests
        self._readers.add(node)
        try:
            async with asyncio.timeout(_CALL_S):
                body = await request.content.readexactly(length)
        finally:
            self._readers.remove(node)
        self._traffic.bytes_in += length
        self._holder.merge(node, key, Ring.parse(body))
        return self._holder.ring.encode()


async def exchange_rings(
    address: str,
    credentials: Credentials,
    ring: Ring,
    is_barred: Callable[[str], bool],
    proxy: ForwardProxy | None,
    traffic: Traffic,
) -> tuple[str, Ring]:
    """Send a ring to the node at an address, unless that is barred; return its id and its ring.

    Raises:
        PeerForeign: it lacks the key of `credentials`.
        RefusedError, NoRouteError, PeerError: it gives no ring.
    """
    body = ring.encode()
    node, answer = await _post(address, KEYS_PATH, credentials, body, is_barred, proxy)
    traffic.bytes_out += len(body)
    traffic.bytes_in += len(answer)
    return node, Ring.parse(answer)


async def redeem_at(address: str, credentials: Credentials, proxy: ForwardProxy | None) -> Pairing:
    """Spend the code whose key `credentials` have, at the node that may have given it out.

    Raises:
        as `exchange_rings`.
    """
    giver, answer = await _post(address, PAIR_PATH, credentials, b"", lambda _: False, proxy)
    return *parse_pairing(answer), giver


def parse_pairing(answer: bytes) -> tuple[Invitation, Ring]:
    """Read the answer to a code: a line with the invitation, and then the ring.

    Raises:
        WireError: it is malformed.
    """
    first, _, rest = answer.partition(b"\n")
    text, ring = first.decode(errors="replace"), Ring.parse(rest)
    try:
        invitation = Invitation.from_text(text) if kind_of(text) is INVITATION else None
    except ConfigError:
        invitation = None
    if invitation is None or invitation.key != ring.key:
        raise WireError("the answer to a pairing code has no invitation to its ring's swarm")
    return invitation, ring


class _OneCall(Outgoing):
    """Aborts its connection at the end, since a graceful TLS shutdown could outlast a command."""

    _transport: asyncio.Transport | None = None

    async def connect(self, *args: Any, **options: Any) -> Connection:
        connection = await super().connect(*args, **options)
        self._transport = connection.transport
        return connection

    async def close(self, *, abort_ssl: bool = False) -> None:
        if self._transport is not None:
            self._transport.abort()
        await super().close(abort_ssl=abort_ssl)


async def _post(
    address: str,
    path: str,
    credentials: Credentials,
    body: bytes,
    is_barred: Callable[[str], bool],
    proxy: ForwardProxy | None,
) -> tuple[str, bytes]:
    """The connector asks `is_barred` after the handshake, before it sends the body."""
    callees: list[str] = []

    def note_and_ask(node: str) -> bool:
        callees.append(node)
        return is_barred(node)

    total_s = _CALL_S + (TUNNEL_S if proxy else 0)
    try:
        async with (
            aiohttp.ClientSession(
                connector=_OneCall(credentials, time.time, note_and_ask, proxy),
                timeout=aiohttp.ClientTimeout(total=total_s, sock_connect=_CONNECT_S),
                skip_auto_headers=("User-Agent", "Accept", "Accept-Encoding"),
                auto_decompress=False,
            ) as session,
            session.post(
                f"https://{address}{path}",
                data=io.BytesIO(body),
                server_hostname=server_name_for(credentials.tag),
                allow_redirects=False,
            ) as response,
        ):
            answer = await read_body(response, 2 * RING_BYTES_MAX)
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        drop_frames(error)
        raise connection_error(error) from None
    except (aiohttp.ClientError, OSError, ValueError) as error:
        drop_frames(error)
        raise PeerUnreachable(str(error) or type(error).__name__) from None
    if response.status != HTTPStatus.OK:
        raise _error_of(callees[-1], response.status, answer)
    return callees[-1], answer


def _error_of(node: str, status: int, answer: bytes) -> PeerError:
    if status == HTTPStatus.NOT_FOUND:
        return NoRouteError(node)
    why = answer.decode(errors="replace")
    if status == HTTPStatus.GONE and why in get_args(Why):
        return RefusedError(cast(Why, why))
    return PeerTimeout(f"it answered {status}")
