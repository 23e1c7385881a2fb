"""Requests for a node's status, by commands and the doctor, and in words how one failed.

Rule of the file: asking never raises, it tells what came of it; and of a stranger no more is read
than a status can have.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import aiohttp

from p2pfl.errors import PeerForeign, PeerGone, PeerUnreachable, PeerUntimely
from p2pfl.lan.outgoing import connection_error
from p2pfl.text import printable

if TYPE_CHECKING:
    from p2pfl.lan.certificates import Credentials

Outcome: TypeAlias = Literal[
    "node", "clock", "keyed", "foreign", "cut", "silent", "refused", "unreachable", "stranger"
]
STATUS_S = 2.0
STATUS_BYTES = 1 << 20

OUTCOME_TEXTS: Mapping[Outcome, str] = {
    "node": "answers as another node",
    "clock": "has a certificate that is not valid by this device's clock",
    "keyed": "answers only who has its swarm's key",
    "foreign": "answers, but not with this swarm's key",
    "cut": "sends small answers only, large ones do not arrive",
    "silent": "does not answer in time",
    "refused": "refuses the connection",
    "unreachable": "is not reachable",
    "stranger": "answers, but is not a node",
}
"""What came of asking an address, to be read after it."""

_DECLINED = b"in a swarm with a key"
"""Of the sentence, which is no JSON, with which a node that has a key declines plain HTTP."""
_SAID_BYTES = 200
_OUTCOMES: Mapping[type[PeerUnreachable], Outcome]
_OUTCOMES = {PeerGone: "refused", PeerUntimely: "clock", PeerForeign: "foreign"}


@dataclass(frozen=True, slots=True)
class StatusReply:
    """What came of asking an address for its status.

    Attributes:
        outcome: a node, something that is no node, or no answer, and how; see `HOW`.
        status: what a node says of itself; empty otherwise.
        detail: what was said or went wrong instead.
    """

    address: str
    outcome: Outcome
    status: Mapping[str, Any] = field(default_factory=dict)
    detail: str = ""

    def __str__(self) -> str:
        """For people: the address, and how it failed."""
        return (
            f"{self.address} {OUTCOME_TEXTS[self.outcome]}{f': {self.detail}' * bool(self.detail)}"
        )

    def text(self, key: str) -> str | None:
        """A field of the status, as text."""
        value = self.status.get(key)
        return value if isinstance(value, str) else str(value) if isinstance(value, int) else None


def session(credentials: Credentials | None, seconds: float) -> aiohttp.ClientSession:
    """For asking nodes of an open swarm, or of the swarm that the credentials are of.

    Nodes compress nothing; what a stranger compressed could become a thousand times as long here.
    """
    context = True if credentials is None else credentials.client_context()
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=context),
        timeout=aiohttp.ClientTimeout(total=seconds),
        skip_auto_headers=("Accept-Encoding",),
        auto_decompress=False,
    )


async def read_body(response: aiohttp.ClientResponse) -> bytes:
    """What a stranger answers, read no farther than a status can be.

    Raises:
        ValueError: it is longer than that.
    """
    body = bytearray()
    async for chunk in response.content.iter_chunked(1 << 16):
        body += chunk
        if len(body) > STATUS_BYTES:
            raise ValueError(f"more than {STATUS_BYTES:,} bytes, expected a status")
    return bytes(body)


async def request_statuses(
    addresses: Sequence[str], credentials: Credentials | None = None, seconds: float = STATUS_S
) -> list[StatusReply]:
    """Ask each address, `host:port`, for its status, all at the same time."""
    scheme = "http" if credentials is None else "https"
    async with session(credentials, seconds) as asker:
        return await asyncio.gather(*(_ask(asker, scheme, at) for at in dict.fromkeys(addresses)))


async def _ask(asker: aiohttp.ClientSession, scheme: str, address: str) -> StatusReply:
    body = b""
    try:
        where = f"{scheme}://{address}/v1/status"
        async with asker.get(where, allow_redirects=False) as response:
            body = await read_body(response)
        status = json.loads(body) if response.status == 200 else None
    except TimeoutError:
        return StatusReply(address, "silent")
    except aiohttp.ClientConnectorError as error:
        found = connection_error(error)
        return StatusReply(address, _OUTCOMES.get(type(found), "unreachable"), detail=str(found))
    except (aiohttp.ClientError, OSError, ValueError, RecursionError) as error:
        return StatusReply(
            address, "stranger", detail=printable(str(error) or type(error).__name__)
        )
    if isinstance(status, dict) and isinstance(status.get("node"), str):
        return StatusReply(address, "node", status)
    said = (
        ""
        if response.status == 200
        else f"{response.status} {body[:_SAID_BYTES].decode(errors='replace')}"
    )
    return StatusReply(
        address, "keyed" if _DECLINED in body else "stranger", detail=printable(said.strip())
    )
