"""A web server that only one person's browser on this device can use.

Other users of this device can reach the port, and other sites can make a browser request it, but
neither knows the secret in the path, which is generated at each start. Cross-origin requests and
foreign host names are refused first, as at a node (`lan.transport.browsers`). There are no cookies,
because all ports of a device share them.

    /SECRET/...       the routes of its owner
    /once/TOKEN       a single-use redirect to one of them
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Iterable
from http import HTTPStatus

from aiohttp import hdrs, web

from p2pfl.dashboard.server import HEADERS, Handler, error_response
from p2pfl.lan.transport.browsers import refusal
from p2pfl.lan.transport.sockets import listen

_SECRET_BYTES = 16
_SHUTDOWN_S = 0.2


class LoopbackServer:
    """Listens on 127.0.0.1 from its creation on, and answers while `serve` runs.

    Args:
        port: of this device; 0 takes any free one.
        command: the one that prints a valid address, for the texts of refusals.

    Attributes:
        url: its origin, without the secret.
        root: the address below which the routes lie, with the secret and a final slash.

    Raises:
        NetworkError: the port is in use.
    """

    def __init__(self, port: int, command: str) -> None:
        self._socket = listen("127.0.0.1", port)
        self._secret = secrets.token_urlsafe(_SECRET_BYTES)
        self._command = command
        self._once: dict[str, str] = {}
        self.url = "http://{}:{}".format(*self._socket.getsockname())
        self.root = f"{self.url}/{self._secret}/"

    def once(self, page: str) -> str:
        """Return a single-use URL for `page`; a browser's arguments are visible in `ps`."""
        token = secrets.token_urlsafe(_SECRET_BYTES)
        self._once[token] = page
        return f"{self.url}/once/{token}"

    async def serve(self, routes: Iterable[web.RouteDef], body_bytes_max: int = 0) -> None:
        """Serve until cancelled, including connections made before the call.

        Args:
            routes: with paths that are relative to `root`.
            body_bytes_max: of a request that a handler reads at once.
        """
        app = web.Application(client_max_size=body_bytes_max, middlewares=[self._guard])
        app.router.add_get("/once/{token}", self._redirect, allow_head=False)
        app.add_routes(
            web.route(one.method, f"/{{secret}}/{one.path}", one.handler, **one.kwargs)
            for one in routes
        )
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=_SHUTDOWN_S)
        await runner.setup()
        try:
            await web.SockSite(runner, self._socket).start()
            await asyncio.Event().wait()
        finally:
            await runner.cleanup()

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse cross-site requests and requests without the secret."""
        reason = refusal(request.headers, ())
        given = request.match_info.get("secret", self._secret).encode(errors="replace")
        if reason is None and not hmac.compare_digest(given, self._secret.encode()):
            reason = f"this URL is invalid or has expired: see `{self._command}`"
        # `refusal` has checked an origin that is given, and a browser gives one with every POST
        is_post = request.match_info.route.method == hdrs.METH_POST
        if reason is None and is_post and hdrs.ORIGIN not in request.headers:
            reason = "only the page itself may send this"
        if reason is not None:
            return error_response(HTTPStatus.FORBIDDEN, reason)
        return await handler(request)

    async def _redirect(self, request: web.Request) -> web.StreamResponse:
        page = self._once.pop(request.match_info["token"], None)
        if page is None:
            why = f"this single-use URL has expired: see `{self._command}`"
            return error_response(HTTPStatus.FORBIDDEN, why)
        return web.Response(status=HTTPStatus.SEE_OTHER, headers={**HEADERS, hdrs.LOCATION: page})
