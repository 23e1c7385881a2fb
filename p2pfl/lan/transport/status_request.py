"""Client for `GET /v1/status`, used by the commands and the doctor.

A failed request returns an outcome instead of raising, and responses are limited in size.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

import aiohttp

from p2pfl.errors import PeerForeign, PeerGone, PeerUnreachable, PeerUntimely
from p2pfl.lan.transport.forward_proxy import TUNNEL_S, ProxyConnector, ProxyError, configured_proxy
from p2pfl.lan.transport.outgoing import IS_BANNED, connection_error
from p2pfl.support.text import printable

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials

type Outcome = Literal[
    "node",
    "denied",
    "clock",
    "keyed",
    "foreign",
    "lossy",
    "cut",
    "large",
    "silent",
    "refused",
    "unreachable",
    "stranger",
    "proxy",
]
STATUS_S = 2.0
STATUS_BYTES = 1 << 24
"""A status has up to 3 kB for each of a thousand members, and 0.14 does not bound its metrics."""

OUTCOME_TEXTS: Mapping[Outcome, str] = {
    "node": "answers as another node",
    "denied": "refuses this device, which is revoked or denied",
    "clock": "has a certificate that is not valid by this device's clock",
    "keyed": "requires its swarm's key",
    "foreign": "answers, but not with this swarm's key",
    "lossy": "answers only in part, or now and then",
    "cut": "sends small answers only, large ones do not arrive",
    "large": "answers, but with a status that is too large to read",
    "silent": "does not answer in time",
    "refused": "refuses the connection",
    "unreachable": "is not reachable",
    "stranger": "answers, but is not a node",
    "proxy": "is not reached through the proxy",
}
"""Describes each outcome, as a phrase that follows the address."""
LOSSY_FIX = (
    "the link loses packets or is slow, or that device is overloaded: `ping` shows the loss; "
    "use a cable, or move nearer to the access point"
)

_PACKET_BYTES = 1500
"""Ethernet's MTU. If more of a body has arrived, then large packets do get through."""
_DECLINED = b"with a key: start yours"
"""Part of the message with which a node that has a key rejects plain HTTP, in 0.1 too."""
_STATUS_BEGINS = b'{"name":'
_DETAIL_BYTES = 200
_OUTCOMES: Mapping[type[PeerUnreachable], Outcome] = {
    PeerGone: "refused",
    PeerUntimely: "clock",
    PeerForeign: "foreign",
}


@dataclass(frozen=True, slots=True)
class StatusReply:
    """The result of one status request.

    Attributes:
        outcome: "node" on success, otherwise the kind of failure.
        status: the decoded status; empty on failure.
        detail: the error or unexpected response.
        is_late: an earlier request to this address has timed out.
    """

    address: str
    outcome: Outcome
    status: Mapping[str, Any] = field(default_factory=dict)
    detail: str = ""
    is_late: bool = False

    def __str__(self) -> str:
        """Describe the failure, beginning with the address."""
        return (
            f"{self.address} {OUTCOME_TEXTS[self.outcome]}{f': {self.detail}' * bool(self.detail)}"
        )

    @property
    def fix(self) -> str:
        """What to do about an address that was expected to be a node's."""
        if self.outcome == "large":
            return "upgrade that node, or let its task give fewer metrics"
        if self.outcome == "lossy":
            return LOSSY_FIX
        return "start a node there, or give the address that it prints"

    def text(self, key: str) -> str | None:
        """A field of the status, as text."""
        value = self.status.get(key)
        return value if isinstance(value, str) else str(value) if isinstance(value, int) else None


def session(credentials: Credentials | None, seconds: float) -> aiohttp.ClientSession:
    """Create a client session, with mutual TLS and the configured proxy if credentials are given.

    Decompression is disabled: nodes do not compress, and a stranger could send a zip bomb.
    """
    context = True if credentials is None else credentials.client_context()
    proxy = None if credentials is None else configured_proxy()
    # a route that hangs must leave time for the other
    connect_s = None if proxy is None else seconds / 2
    total_s = seconds if proxy is None else seconds + TUNNEL_S
    return aiohttp.ClientSession(
        connector=ProxyConnector(proxy, ssl=context),
        timeout=aiohttp.ClientTimeout(total=total_s, sock_connect=connect_s),
        skip_auto_headers=("Accept-Encoding",),
        auto_decompress=False,
    )


class _TooLargeError(ValueError):
    """A body exceeds its limit; `beginning` has its first bytes."""

    def __init__(self, limit: int, beginning: bytes) -> None:
        super().__init__(f"more than {limit:,} bytes")
        self.beginning = beginning


async def read_body(response: aiohttp.ClientResponse, limit: int = STATUS_BYTES) -> bytes:
    """Read an untrusted response body.

    Raises:
        ValueError: it has more bytes than the limit.
    """
    body = bytearray()
    async for chunk in response.content.iter_chunked(1 << 16):
        body += chunk
        if len(body) > limit:
            raise _TooLargeError(limit, bytes(body[:_DETAIL_BYTES]))
    return bytes(body)


async def request_statuses(
    addresses: Sequence[str], credentials: Credentials | None = None, seconds: float = STATUS_S
) -> list[StatusReply]:
    """Request the status of each `host:port` concurrently."""
    scheme = "http" if credentials is None else "https"
    async with session(credentials, seconds) as client:
        return await asyncio.gather(
            *(_request_status(client, scheme, at) for at in dict.fromkeys(addresses))
        )


async def _request_status(client: aiohttp.ClientSession, scheme: str, address: str) -> StatusReply:
    body, content = b"", None
    try:
        url = f"{scheme}://{address}/v1/status"
        async with client.get(url, allow_redirects=False) as response:
            content = response.content
            body = await read_body(response)
        status = json.loads(body) if response.status == 200 else None
    except TimeoutError:
        has_begun = content is not None and content.total_bytes > _PACKET_BYTES
        return StatusReply(address, "lossy" if has_begun else "silent")
    except ProxyError as error:
        return StatusReply(address, "proxy", detail=str(error))
    except aiohttp.ClientConnectorError as error:
        found = connection_error(error)
        return StatusReply(address, _OUTCOMES.get(type(found), "unreachable"), detail=str(found))
    except _TooLargeError as error:
        is_status = error.beginning.startswith(_STATUS_BEGINS)
        return StatusReply(address, "large" if is_status else "stranger", detail=str(error))
    except (aiohttp.ClientError, OSError, ValueError, RecursionError) as error:
        return StatusReply(
            address, "stranger", detail=printable(str(error) or type(error).__name__)
        )
    if isinstance(status, dict) and isinstance(status.get("node"), str):
        return StatusReply(address, "node", status)
    if response.status == 403 and IS_BANNED.encode() in body:
        return StatusReply(address, "denied")
    if _DECLINED in body:
        return StatusReply(address, "keyed")
    text = body[:_DETAIL_BYTES].decode(errors="replace")
    detail = "" if response.status == 200 else printable(f"{response.status} {text}".strip())
    return StatusReply(address, "stranger", detail=detail)
