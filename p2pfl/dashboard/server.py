"""The dashboard's HTTP routes, served at the same port as the protocol.

    GET  /              the page
    GET  /data          its Data view
    GET  /assets/NAME   their scripts, styles and icon
    GET  /v1/view       everything that this node knows of the swarm, as JSON
    GET  /v1/live       the same, as it happens: server-sent events
    GET  /v1/data       statistics, warnings and scores of the sites' tables, as JSON
    GET  /metrics       for Prometheus

A stream begins with a whole view. Then one comes every second, the curves with new points only, and
between them each exchange (`merge`) and each entry of the timeline (`timeline`), as it happens.
When the run has ended, its `report` follows, and a node that stops sends a last view.
https://html.spec.whatwg.org/multipage/server-sent-events.html

In an open swarm any client may read them, except pages of other sites (see
`lan.transport.browsers`). The Content Security Policy keeps the page from loading anything
external. A swarm with a key requires a client certificate, so browsers go through `p2pfl page` (see
`proxy`). `--no-page` removes only the first three routes.

All routes are read-only. A connection buffers about `_CHUNK_BYTES` at most, and
`lan.transport.listener` disconnects clients that stop reading.
"""

from __future__ import annotations

import asyncio
import hashlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import cache
from http import HTTPStatus
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import NamedTuple

from aiohttp import hdrs, web

from p2pfl.dashboard.state import DashboardState, Watcher, encode_event
from p2pfl.lan.transport.browsers import refusal
from p2pfl.lan.transport.listener import Listener, abort, holder_to_evict, plain_host
from p2pfl.ports import Service
from p2pfl.support.pinned import page_files

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    hdrs.CACHE_CONTROL: "no-store",
}
"""Headers of every response; `asset` relaxes the caching."""

EVENTS = "text/event-stream"
METRICS = "text/plain; version=0.0.4; charset=utf-8"

STREAMS = 16
"""Maximum number of live streams per node."""

EVERY_S, EVERY_OF_MANY_S, MANY = 1.0, 5.0, 200
"""Pause between two views; of more than `MANY` nodes they are large."""

_USER_TIMEOUT_MS = 20_000
"""TCP_USER_TIMEOUT (Linux): drops a client that stops acknowledging. Elsewhere its connection ends
when the send buffer is full."""

_RETRY = b"retry: 1000\n\n"
_CHUNK_BYTES = 1 << 16

INDEX, DATA_VIEW = "index.html", "data.html"
_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}


class DashboardServer:
    """The dashboard of one node.

    Args:
        state: what it shows.
        is_shown: whether to serve the page; JSON and metrics are always served.
        bind: the configured listen host, which is accepted in the Host header.
    """

    def __init__(self, state: DashboardState, *, is_shown: bool = True, bind: str = "") -> None:
        self._state = state
        self._is_shown = is_shown
        self._names = {bind.lower()} - {""}
        self._connections: Listener

    def mount(self, app: web.Application, service: Service, connections: Listener) -> None:
        """Add the dashboard's routes and background task to the node's HTTP application.

        Args:
            app: the application, not started yet.
            service: the node.
            connections: the port's listener, which identifies clients.
        """
        state, self._connections = self._state, connections
        state.status = service.status

        @cache
        def metrics() -> Callable[[], bytes]:
            # imported at the first scrape, because most nodes are never scraped
            from p2pfl.dashboard.metrics import Metrics

            return Metrics(state).text

        async def view(request: web.Request) -> web.StreamResponse:
            return await _respond(request, state.json()[0], "application/json")

        async def data(request: web.Request) -> web.StreamResponse:
            if state.data is None:
                return error_response(HTTPStatus.SERVICE_UNAVAILABLE, "the node is starting")
            return await _respond(request, await state.data.json(), "application/json")

        async def scrape(request: web.Request) -> web.StreamResponse:
            render = metrics()
            return await _respond(request, render(), METRICS)

        app.router.add_get("/v1/view", self._guard(view))
        app.router.add_get("/v1/live", self._guard(self._live), allow_head=False)
        app.router.add_get("/v1/data", self._guard(data))
        app.router.add_get("/metrics", self._guard(scrape))
        if self._is_shown:
            app.router.add_get("/", self._guard(page_file))
            app.router.add_get("/data", self._guard(data_view))
            app.router.add_get("/assets/{name}", self._guard(page_file))

        async def end(_: web.Application) -> None:
            await state.take_leave()

        # streams are endless and must not delay the shutdown
        app.on_shutdown.append(end)
        app.cleanup_ctx.append(self._polling)

    @asynccontextmanager
    async def _polling(self, _: web.Application) -> AsyncIterator[None]:
        """Poll the node's status for as long as the application runs."""
        async with asyncio.TaskGroup() as tasks:
            poller = tasks.create_task(self._state.run(), name="dashboard")
            reporter = tasks.create_task(self._state.offer_reports(), name="reports")
            try:
                yield
            finally:
                poller.cancel()
                reporter.cancel()

    def _guard(self, handler: Handler) -> Handler:
        """Wrap a handler with rate limiting and cross-site checks."""

        async def guarded(request: web.Request) -> web.StreamResponse:
            # a client with a certificate may use any host name: it is not a tricked browser
            member = await self._connections.rate_limit(request)
            reason = None if member else refusal(request.headers, self._names)
            if reason is not None:
                return error_response(HTTPStatus.FORBIDDEN, reason)
            try:
                return await handler(request)
            except ConnectionError:
                # the client disconnected during the response
                abort(request.protocol)
                return web.StreamResponse()

        return guarded

    # --- streams --------------------------------------------------------------------------------

    async def _live(self, request: web.Request) -> web.StreamResponse:
        """Stream server-sent events until either side closes."""
        if EVENTS not in request.headers.get(hdrs.ACCEPT, ""):
            # embedded by another site, in a browser that sends no Sec-Fetch headers
            why = f"this is a stream: ask for it with 'Accept: {EVENTS}'"
            return error_response(HTTPStatus.NOT_ACCEPTABLE, why)
        watchers, watcher = self._state.watchers, Watcher(plain_host(request.remote or ""))
        if len(watchers) >= STREAMS:
            # evict a stream of the host that has the most
            greediest = holder_to_evict([one.host for one in watchers], watcher.host)
            if greediest is None:
                why = f"this node has {STREAMS} live streams, the maximum: close a page"
                return error_response(HTTPStatus.SERVICE_UNAVAILABLE, why, {hdrs.RETRY_AFTER: "5"})
            newest = [one for one in watchers if one.host == greediest][-1]
            watchers.remove(newest)
            newest.end()
        watchers.append(watcher)
        try:
            sock, option = (
                request.get_extra_info("socket"),
                getattr(socket, "TCP_USER_TIMEOUT", None),
            )
            if sock is not None and option is not None:
                sock.setsockopt(socket.IPPROTO_TCP, option, _USER_TIMEOUT_MS)
            response = web.StreamResponse(headers={**HEADERS, hdrs.CONTENT_TYPE: EVENTS})
            await response.prepare(request)
            await _write(response, _RETRY + self._state.report_event())
            await self._stream(response, watcher)
            return response
        finally:
            if watcher in watchers:
                watchers.remove(watcher)

    async def _stream(self, response: web.StreamResponse, watcher: Watcher) -> None:
        loop, serial = asyncio.get_running_loop(), 0
        while not watcher.is_closed:
            # queued events are older than the view, so they go first
            data, serial = self._state.json(serial)
            await _write(response, watcher.take() + encode_event("view", data))
            every_s = EVERY_OF_MANY_S if self._state.nodes > MANY else EVERY_S
            # align all streams in time, so that they share one cached view
            until = (loop.time() // every_s + 1) * every_s
            # a flood of events must not delay the next view
            while not watcher.is_closed and loop.time() < until:
                try:
                    async with asyncio.timeout_at(until):
                        await watcher.wakeup.wait()
                except TimeoutError:
                    break
                await _write(response, watcher.take())
        await _write(response, watcher.take())


async def _write(response: web.StreamResponse, data: bytes) -> None:
    """Write data in chunks, with backpressure."""
    view = memoryview(data)
    for start in range(0, len(data), _CHUNK_BYTES):
        await response.write(view[start : start + _CHUNK_BYTES])


async def _respond(request: web.Request, data: bytes, content_type: str) -> web.StreamResponse:
    """Send `data` as a complete response."""
    response = web.StreamResponse(headers={**HEADERS, hdrs.CONTENT_TYPE: content_type})
    response.content_length = len(data)
    await response.prepare(request)
    if request.method != hdrs.METH_HEAD:
        await _write(response, data)
    return response


def error_response(
    status: HTTPStatus, why: str, headers: Mapping[str, str] | None = None
) -> web.Response:
    """Build a plain-text error response."""
    return web.Response(status=status, text=f"{why}\n", headers={**HEADERS, **(headers or {})})


# --- the files of the page ----------------------------------------------------------------------


class Asset(NamedTuple):
    """A static file with its media type and ETag."""

    data: bytes
    content_type: str
    etag: str


def load(folder: Traversable) -> dict[str, Asset]:
    """Load a folder's servable files by name; no other path is ever served."""
    found = {}
    for name, data in page_files(folder).items():
        suffix = f".{name.rpartition('.')[2]}"
        if suffix in _TYPES and not name.startswith("."):
            found[name] = Asset(data, _TYPES[suffix], hashlib.sha256(data).hexdigest()[:20])
    return found


@cache
def assets() -> Mapping[str, Asset]:
    """Return this package's assets, read once."""
    return load(files(__package__) / "assets")


def asset(
    request: web.Request, name: str, among: Mapping[str, Asset] | None = None
) -> web.Response:
    """Serve one asset, by default of the dashboard.

    `no-cache` makes the browser revalidate by ETag every time, so a page never mixes the files of
    two versions.
    """
    found = (among or assets()).get(name)
    if found is None:
        return error_response(HTTPStatus.NOT_FOUND, "the page has no such file")
    headers = {**HEADERS, hdrs.ETAG: f'"{found.etag}"', hdrs.CACHE_CONTROL: "no-cache"}
    if any(tag.value in (found.etag, "*") for tag in request.if_none_match or ()):
        return web.Response(status=HTTPStatus.NOT_MODIFIED, headers=headers)
    return web.Response(body=found.data, headers={**headers, hdrs.CONTENT_TYPE: found.content_type})


async def page_file(request: web.Request) -> web.StreamResponse:
    """Serve the asset that the route names, or else the page itself."""
    return asset(request, request.match_info.get("name", INDEX))


async def data_view(request: web.Request) -> web.StreamResponse:
    """Serve the page that compares the sites' tables."""
    return asset(request, DATA_VIEW)
