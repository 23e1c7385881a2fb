"""`p2pfl page` for a swarm with a key: a local proxy that holds the key, as `kubectl proxy` does.

    browser  -- HTTP, on this device only -->  proxy  -- mutual TLS -->  nodes of the swarm

    GET /SECRET/HOST:PORT/           the page of one node; assets are served locally
    GET /SECRET/HOST:PORT/v1/...     relayed to that node
    GET /once/SECRET                 single-use redirect to a page

`loopback` keeps other users of this device and other sites out. A node that cannot be reached is
502, with the reason for the page to show. A stream ends when the key changes, since the node may be
the one that was locked out.

The proxy is read-only. A member may be byzantine, so its responses are never served as HTML.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus

import aiohttp
from aiohttp import hdrs, web

from p2pfl.access.following import OTHER_KEY
from p2pfl.dashboard.loopback import LoopbackServer
from p2pfl.dashboard.server import (
    EVENTS,
    HEADERS,
    METRICS,
    data_view,
    error_response,
    page_file,
)
from p2pfl.errors import ConfigError, PeerForeign
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.transport.listener import abort
from p2pfl.lan.transport.outgoing import connection_error
from p2pfl.lan.transport.status_request import session

_JSON = "application/json"
_CONTENT_TYPES = {"view": _JSON, "data": _JSON, "status": _JSON, "live": EVENTS, "metrics": METRICS}
"""The content type that is forced on each relayed endpoint."""
_CONNECT_S, _WRITE_TIMEOUT_S = 5.0, 10.0
_READ_TIMEOUT_S = 12.0
"""Read timeout; a node sends a view every second, in a large swarm every five."""
_HEADERS = {**HEADERS, hdrs.VIA: "1.1 p2pfl-page"}
"""By `Via`, a page knows that silence means the end of this proxy, and not that of its node."""

type CurrentKey = Callable[[], Awaitable[Credentials]]


class Proxy:
    """Serves the pages of a swarm with a key to browsers on this device.

    Args:
        credentials: with read access to the swarm.
        port: of this device; 0 takes any free one.

    Attributes:
        url: base URL, without the secret.

    Raises:
        NetworkError: the port is in use.
    """

    def __init__(self, credentials: Credentials, port: int = 0) -> None:
        self._credentials = credentials
        self._server = LoopbackServer(port, "p2pfl page")
        self.url = self._server.url
        self._current_keys: dict[str, CurrentKey] = {}
        self._client: aiohttp.ClientSession

    def page(self, address: str, current_key: CurrentKey | None = None) -> str:
        """Return the page URL of the node at `address` (`host:port`), valid while this runs.

        Args:
            current_key: returns the credentials for that node, if its swarm's key may change.
        """
        if current_key is not None:
            self._current_keys[address] = current_key
        return f"{self._server.root}{address}/"

    def once(self, page: str) -> str:
        """Return a single-use URL for `page`; a browser's arguments are visible in `ps`."""
        return self._server.once(page)

    async def serve(self) -> None:
        """Serve until cancelled, including connections made before the call."""
        routes = [
            web.get("{address}/", page_file),
            web.get("{address}/data", data_view),
            web.get("{address}/assets/{name}", page_file),
            web.get("{address}/{path:v1/(?:view|data|status|live)|metrics}", self._relay),
        ]
        async with session(self._credentials, _CONNECT_S) as self._client:
            await self._server.serve(routes)

    async def _relay(self, request: web.Request) -> web.StreamResponse:
        """Stream the node's response to the browser."""
        address, path = request.match_info["address"], request.match_info["path"]
        response = web.StreamResponse()
        try:
            credentials = await self._credentials_for(address)
            tag = credentials.tag
            async with self._client.get(
                f"https://{address}/{path}",
                ssl=credentials.client_context(),
                headers={hdrs.ACCEPT: request.headers.get(hdrs.ACCEPT, "*/*")},
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(sock_connect=_CONNECT_S, sock_read=_READ_TIMEOUT_S),
            ) as upstream:
                kind = _CONTENT_TYPES[path.rpartition("/")[2]] if upstream.ok else "text/plain"
                response = web.StreamResponse(
                    status=upstream.status, headers={**_HEADERS, hdrs.CONTENT_TYPE: kind}
                )
                await response.prepare(request)
                async for chunk in upstream.content.iter_any():
                    if (await self._credentials_for(address)).tag != tag:
                        abort(request.protocol)
                        break
                    async with asyncio.timeout(_WRITE_TIMEOUT_S):
                        await response.write(chunk)
        except (aiohttp.ClientError, OSError, ConfigError) as error:
            if not response.prepared:
                lacks_key = isinstance(error, ConfigError)
                status = HTTPStatus.FORBIDDEN if lacks_key else HTTPStatus.BAD_GATEWAY
                return error_response(status, _failure(address, error), _HEADERS)
            abort(request.protocol)
        return response

    async def _credentials_for(self, address: str) -> Credentials:
        current_key = self._current_keys.get(address)
        credentials = await current_key() if current_key else self._credentials
        credentials.renew(time.time())
        return credentials


def _failure(address: str, error: Exception) -> str:
    """Say why a node was not reached, and what to do."""
    if isinstance(error, ConfigError):
        return str(error)
    if isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError):
        error = connection_error(error)
    if isinstance(error, PeerForeign):
        return f"{address} {OTHER_KEY}; `p2pfl page` lists the nodes that this device may read"
    return (
        f"{address} does not answer: {error}. If the node has another address now, run "
        "`p2pfl page` again"
    )
