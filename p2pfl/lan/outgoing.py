"""The asking side of HTTP: connections to peers, and in words why one failed.

Rule of the file: a failure is the error that says whose fault it is (see `p2pfl.errors`), with a
text for people that names what to check.
"""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Callable
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.connector import Connection
from aiohttp.tracing import Trace

from p2pfl.errors import PeerError, PeerForeign, PeerGone, PeerUnreachable, PeerUntimely

if TYPE_CHECKING:
    from p2pfl.lan.certificates import Chain, Credentials, PeerNode

MOST_PER_PEER = 8
"""Connections that are open to one address at once."""

IS_BANNED = "may not take part in this swarm"
_KEPT_IDLE_S = 30.0
_OF_PLAIN_HTTP = ("WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE")
# of X509_verify_cert_error_string(3)
_NOT_YET_VALID, _EXPIRED = 9, 10


class Outgoing(aiohttp.TCPConnector):
    """Connections to peers; in a swarm with a key none is used past the certificates it began with.

    One that showed a certificate of ours which was replaced since, or one of the peer's which has
    ended, is closed when it would be used again, and a new one shows the new certificates.

    Args:
        credentials: of a swarm with a key.
        wall: Unix seconds.
        is_banned: nothing is said to whoever shows the certificate of such a node.
    """

    def __init__(
        self,
        credentials: Credentials | None,
        wall: Callable[[], float] = time.time,
        is_banned: Callable[[str], bool] = lambda _: False,
    ) -> None:
        super().__init__(
            limit=0,
            limit_per_host=MOST_PER_PEER,
            keepalive_timeout=_KEPT_IDLE_S,
            ssl=True if credentials is None else credentials.client_context(),
        )
        self._credentials = credentials
        self._wall = wall
        self._is_banned = is_banned
        self._shown: WeakKeyDictionary[ssl.SSLObject, tuple[Chain, PeerNode]] = WeakKeyDictionary()

    def peer(self, shaken: ssl.SSLObject | None) -> PeerNode | None:
        """Who is at the other end of the connection that began with this handshake."""
        shown = None if shaken is None else self._shown.get(shaken)
        return None if shown is None else shown[1]

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> Connection:
        """A kept connection that is still good, or a new one; aiohttp's own interface.

        Raises:
            PeerError: a new one showed another node's name, or who is there is banned.
        """
        if self._credentials is None:
            return await super().connect(req, traces, timeout)
        from p2pfl.lan.certificates import peer_node

        while True:
            own = self._credentials.chain  # what is replaced while we wait was not shown yet
            connection = await super().connect(req, traces, timeout)
            transport = connection.transport
            shaken = None if transport is None else transport.get_extra_info("ssl_object")
            if shaken is None:
                return connection
            is_new = shaken not in self._shown
            try:
                if is_new:
                    self._shown[shaken] = own, peer_node(shaken)
                began_with, peer = self._shown[shaken]
                if self._is_banned(peer.node):
                    raise PeerUnreachable(f"{peer.node} {IS_BANNED}")
            except PeerError:
                connection.close()
                raise
            if is_new or (began_with is own and not peer.is_over(self._wall())):
                return connection
            connection.close()


def connection_error(
    error: aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError,
) -> PeerUnreachable:
    """Why no connection came about, in words for people; in those of TLS if that refused it."""
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return PeerUnreachable("no answer in time")
    # what aiohttp raises is an SSLError too, but an empty one
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        is_dated = cause.verify_code in (_NOT_YET_VALID, _EXPIRED)
        return (PeerUntimely if is_dated else PeerForeign)(handshake_failure(cause))
    if isinstance(cause, ssl.SSLError) and cause.reason in _OF_PLAIN_HTTP:
        return PeerForeign("it is not in a swarm with a key (it speaks plain HTTP)")
    if isinstance(cause, ssl.SSLError):
        return PeerForeign(handshake_failure(cause))
    if isinstance(error.os_error, ConnectionRefusedError):
        return PeerGone("nothing runs there")
    # asyncio's own text repeats the address; names that are not found have no system's code
    code = error.os_error.errno
    said = os.strerror(code) if code and code > 0 else error.os_error.strerror
    return PeerUnreachable(str(said or error.os_error).lower())


def handshake_failure(error: OSError) -> str:
    """What was wrong in a handshake, of whoever is at the other end."""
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
