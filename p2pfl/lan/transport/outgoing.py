"""The pool of outbound connections, and the classification of connection errors.

Each failure becomes a `PeerError` whose message tells the user what to check.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.tracing import Trace

from p2pfl.errors import PeerError, PeerForeign, PeerGone, PeerUnreachable, PeerUntimely
from p2pfl.lan.transport.forward_proxy import ForwardProxy, ProxyConnector
from p2pfl.runtime.work import RunningTimeout
from p2pfl.support.system import error_text

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Chain, Credentials, PeerNode

MAX_PER_PEER = 8
"""Maximum concurrent connections to one address."""

IS_BANNED = "may not take part in this swarm"
_KEEPALIVE_S = 30.0
_HANDSHAKE_S = 5.0
"""A peer's kernel takes a connection at once, but its handshake waits while it is stalled."""
_PLAIN_HTTP_ERRORS = ("WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE")
# of X509_verify_cert_error_string(3)
_NOT_YET_VALID, _EXPIRED = 9, 10


class Outgoing(ProxyConnector):
    """A connection pool that never reuses a connection with an outdated certificate.

    It reconnects if our certificate was renewed or the peer's has expired.

    Args:
        credentials: enable mutual TLS; None in an open swarm.
        wall: Unix seconds.
        is_banned: connections to such nodes are closed before a request is sent.
        proxy: for peers outside the LAN.
    """

    def __init__(
        self,
        credentials: Credentials | None,
        wall: Callable[[], float],
        is_banned: Callable[[str], bool],
        proxy: ForwardProxy | None = None,
    ) -> None:
        super().__init__(
            proxy,
            limit=0,
            limit_per_host=MAX_PER_PEER,
            keepalive_timeout=_KEEPALIVE_S,
            ssl=True if credentials is None else credentials.client_context(),
        )
        self._credentials = credentials
        self._wall = wall
        self._is_banned = is_banned
        self._sessions: WeakKeyDictionary[ssl.SSLObject, tuple[Chain, PeerNode]] = (
            WeakKeyDictionary()
        )
        self._open: WeakSet[ResponseHandler] = WeakSet()

    def end_connections(self) -> None:
        """Abort all connections, after a change of key; new ones are made under the new key."""
        assert self._credentials is not None
        self._ssl = self._credentials.client_context()
        for protocol in list(self._open):
            if protocol.transport is not None and not protocol.transport.is_closing():
                protocol.transport.abort()

    def peer(self, tls: ssl.SSLObject | None) -> PeerNode | None:
        """The authenticated peer of a TLS session."""
        session = None if tls is None else self._sessions.get(tls)
        return None if session is None else session[1]

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """Return a pooled connection that is still valid, or a new one; overrides aiohttp.

        Raises:
            PeerError: the peer's certificate does not match its key, or the peer is banned.
        """
        if self._credentials is None:
            return await super().connect(req, traces, timeout)
        from p2pfl.lan.credentials.certificates import peer_node

        while True:
            own = self._credentials.chain  # read first: it may be renewed during the await
            connection = await super().connect(req, traces, timeout)
            transport = connection.transport
            tls = None if transport is None else transport.get_extra_info("ssl_object")
            if tls is None:
                return connection
            if tls.context is not self._credentials.client_context():  # begun under the key before
                _abort(connection)
                continue
            is_new = tls not in self._sessions
            try:
                if is_new:
                    self._sessions[tls] = own, peer_node(tls)
                    self._open.update([connection.protocol] if connection.protocol else [])
                presented, peer = self._sessions[tls]
                if self._is_banned(peer.node):
                    raise PeerUnreachable(f"{peer.node} {IS_BANNED}")
            except PeerError:
                _abort(connection)
                raise
            if is_new or (presented is own and not peer.is_expired(self._wall())):
                return connection
            connection.close()

    async def _wrap_create_connection(
        self, *args: Any, timeout: aiohttp.ClientTimeout, **options: Any
    ) -> Any:
        """Connect within a time that leaves out this node's stalls; overrides aiohttp."""
        if timeout.sock_connect is None:
            return await super()._wrap_create_connection(*args, timeout=timeout, **options)
        new_protocol, *others = args

        def on_connected() -> Any:
            if self._proxy is None:  # else the proxy is tried next, within the same request
                limit.restart(_HANDSHAKE_S)
            return new_protocol()

        async with RunningTimeout(timeout.sock_connect) as limit:
            return await super()._wrap_create_connection(
                on_connected, *others, timeout=aiohttp.ClientTimeout(), **options
            )


def _abort(connection: Connection) -> None:
    """Close without the shutdown of TLS, which waits for a peer that is not trusted."""
    if connection.transport is not None:
        connection.transport.abort()
    connection.close()


def connection_error(
    error: aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError,
) -> PeerUnreachable:
    """Convert aiohttp's connection error to the matching `PeerUnreachable`."""
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return PeerUnreachable("no answer in time")
    # aiohttp's exception is an SSLError too, but only its cause has the details
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        is_dated = cause.verify_code in (_NOT_YET_VALID, _EXPIRED)
        return (PeerUntimely if is_dated else PeerForeign)(handshake_failure(cause))
    if isinstance(cause, ssl.SSLError) and cause.reason in _PLAIN_HTTP_ERRORS:
        return PeerForeign("it is not in a swarm with a key (it speaks plain HTTP)")
    if isinstance(cause, ssl.SSLError):
        return PeerForeign(handshake_failure(cause))
    if isinstance(error.os_error, ConnectionRefusedError):
        return PeerGone("nothing runs there")
    return PeerUnreachable(error_text(error.os_error))  # asyncio's message repeats the address


def handshake_failure(error: OSError) -> str:
    """Describe a failed TLS handshake, with the peer as the subject."""
    if isinstance(error, ssl.SSLCertVerificationError):
        dated = {_NOT_YET_VALID: "not yet valid", _EXPIRED: "expired"}.get(error.verify_code)
        why = (
            "of another swarm's key"
            if dated is None
            else f"{dated}: check the clocks of both devices"
        )
        return f"its certificate is {why}"
    if isinstance(error, ssl.SSLError):
        if error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return "showed no certificate of this swarm"
        reason = (error.reason or type(error).__name__).replace("_", " ").lower()
        return f"no TLS 1.3 handshake: {reason}"
    return "broke off its handshake"


def drop_frames(error: BaseException | None) -> None:
    """Free the memory of a failed connection immediately.

    The exception and its frames form a cycle that holds a 256 KiB buffer and the model that was to
    be sent. Restarting peers, or an attacker, would pile these up between garbage collections.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__context__
