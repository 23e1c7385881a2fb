"""`p2pfl page` for a swarm with a key: a local proxy that holds the key, as `kubectl proxy` does.

    browser  -- HTTP, on this device only -->  proxy  -- mutual TLS -->  nodes of the swarm

    GET /SECRET/HOST:PORT/           the page of one node; its files are ours
    GET /SECRET/HOST:PORT/v1/...     what that node tells
    GET /once/SECRET                 leads to a page once

Other users of this device reach the port, and pages of other sites may make a browser ask there;
neither knows the secret in the path, which is drawn at each start. What another origin asks, or a
name that is not of this device, is refused before that, as at a node (`browsers`).

Rule of the file: reading only. A member may lie: what it answers is never run as a page.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus

import aiohttp
from aiohttp import hdrs, web

from p2pfl.dashboard.metrics import CONTENT_TYPE
from p2pfl.dashboard.server import EVENTS, HEADERS, INDEX, asset, refused
from p2pfl.lan.browsers import refusal
from p2pfl.lan.certificates import Credentials
from p2pfl.lan.listener import abort, listen
from p2pfl.lan.status_request import session

_JSON = "application/json"
_TOLD = {"view": _JSON, "status": _JSON, "live": EVENTS, "metrics": CONTENT_TYPE}
"""What a node tells, and as what a browser gets it."""
_SECRET_BYTES = 16
_CONNECT_S, _UNREAD_S = 5.0, 10.0
_SILENT_S = 12.0
"""A node tells something every second, in a large swarm every five."""


class Proxy:
    """Shows nodes of one swarm with a key to browsers on this device.

    Args:
        credentials: of somebody who may look at the swarm.
        port: of this device; 0 takes any free one.

    Attributes:
        url: where it is, without a secret.

    Raises:
        NetworkError: the port is in use.
    """

    def __init__(self, credentials: Credentials, port: int = 0) -> None:
        self._credentials = credentials
        self._socket = listen("127.0.0.1", port)
        self.url = "http://{}:{}".format(*self._socket.getsockname())
        self._secret = secrets.token_urlsafe(_SECRET_BYTES)
        self._once: dict[str, str] = {}
        self._asker: aiohttp.ClientSession

    def page(self, address: str) -> str:
        """The page of the node at `address` (`host:port`), as an URL that works until the end."""
        return f"{self.url}/{self._secret}/{address}/"

    def once(self, page: str) -> str:
        """An URL that leads to a page once: in `ps` others read what a browser is started with."""
        token = secrets.token_urlsafe(_SECRET_BYTES)
        self._once[token] = page
        return f"{self.url}/once/{token}"

    async def serve(self) -> None:
        """Answer until cancelled; who asked before is answered now."""
        app = web.Application(client_max_size=0, middlewares=[self._guard])
        app.router.add_get("/once/{token}", self._lead, allow_head=False)
        app.router.add_get("/{secret}/{address}/", self._file)
        app.router.add_get("/{secret}/{address}/assets/{name}", self._file)
        told = "{path:v1/(?:view|status|live)|metrics}"
        app.router.add_get(f"/{{secret}}/{{address}}/{told}", self._relay)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.2)
        async with session(self._credentials, _CONNECT_S) as self._asker:
            await runner.setup()
            try:
                await web.SockSite(runner, self._socket).start()
                await asyncio.Event().wait()
            finally:
                await runner.cleanup()

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Refuse what a page of another site makes a browser ask, and who has not the secret."""
        why_not = refusal(request.headers, ())
        given = request.match_info.get("secret", self._secret).encode(errors="replace")
        if why_not is None and not hmac.compare_digest(given, self._secret.encode()):
            why_not = "this is not, or not any more, the address of a page: see `p2pfl page`"
        return await handler(request) if why_not is None else refused(HTTPStatus.FORBIDDEN, why_not)

    async def _lead(self, request: web.Request) -> web.StreamResponse:
        page = self._once.pop(request.match_info["token"], None)
        if page is None:
            return refused(HTTPStatus.FORBIDDEN, "this address was good once: see `p2pfl page`")
        return web.Response(status=HTTPStatus.SEE_OTHER, headers={**HEADERS, hdrs.LOCATION: page})

    async def _file(self, request: web.Request) -> web.StreamResponse:
        return asset(request, request.match_info.get("name", INDEX))

    async def _relay(self, request: web.Request) -> web.StreamResponse:
        """What the node answers, as it comes."""
        address, path = request.match_info["address"], request.match_info["path"]
        self._credentials.renew(time.time())
        response = web.StreamResponse()
        try:
            async with self._asker.get(
                f"https://{address}/{path}",
                headers={hdrs.ACCEPT: request.headers.get(hdrs.ACCEPT, "*/*")},
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(sock_connect=_CONNECT_S, sock_read=_SILENT_S),
            ) as answer:
                kind = _TOLD[path.rpartition("/")[2]] if answer.ok else "text/plain"
                response = web.StreamResponse(
                    status=answer.status, headers={**HEADERS, hdrs.CONTENT_TYPE: kind}
                )
                await response.prepare(request)
                async for piece in answer.content.iter_any():
                    async with asyncio.timeout(_UNREAD_S):
                        await response.write(piece)
        except (aiohttp.ClientError, OSError) as error:
            if not response.prepared:
                return refused(HTTPStatus.BAD_GATEWAY, f"{address} does not answer: {error}")
            abort(request.protocol)
        return response
