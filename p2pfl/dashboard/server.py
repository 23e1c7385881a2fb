"""What a node serves beside the protocol, at the same port: the page, its data, and `/metrics`.

    GET  /              the page
    GET  /assets/NAME   the files that it is made of
    GET  /v1/view       everything that this node knows of the swarm, as JSON
    GET  /v1/live       the same, as it happens: server-sent events
    GET  /metrics       for Prometheus

A stream begins with a whole view. Then one comes every second, the curves with new points only, and
between them each exchange (`merge`) and each entry of the timeline (`timeline`), as it happens.
https://html.spec.whatwg.org/multipage/server-sent-events.html

In an open swarm whoever reaches the port may ask, but for a page of another site in somebody's
browser: it cannot name us (see `lan.browsers`), and what we serve loads nothing from elsewhere
(Content Security Policy). In a swarm with a key it takes a certificate of the swarm, which no
browser has: `p2pfl page` shows the page there (see `proxy`). With `--no-page` the first two are not
there; programs may ask all the same.

Rule of the file: reading only, nothing here changes what the node does. Nothing of one connection
waits in memory beyond about `_PIECE_BYTES`; who reads nothing is cut off by `lan.listener`.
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
from typing import NamedTuple, TypeAlias

from aiohttp import hdrs, web

from p2pfl.dashboard.metrics import CONTENT_TYPE, Metrics
from p2pfl.dashboard.state import DashboardState, Watcher, sent
from p2pfl.lan.browsers import refusal
from p2pfl.lan.listener import Listener, abort, holder_to_evict, plain_host
from p2pfl.ports import Service

Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]

HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    hdrs.CACHE_CONTROL: "no-store",
}
"""Of every answer; files of the page may be kept by a browser, see `asset`."""

EVENTS = "text/event-stream"

STREAMS = 16
"""Of one node."""

EVERY_S, EVERY_OF_MANY_S, MANY = 1.0, 5.0, 200
"""Pause between two views; of more than `MANY` nodes they are large."""

_DARK_MS = 20_000
"""A device that went dark acknowledges nothing; the system ends its connection after so long, where
it knows how (Linux), and else when what it keeps of it is full."""

_RETRY = b"retry: 1000\n\n"
_PIECE_BYTES = 1 << 16

INDEX = "index.html"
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
        is_shown: to people; False: only to programs.
        bind: the host that the node listens at, as it was given: browsers may ask by that name.
    """

    def __init__(self, state: DashboardState, *, is_shown: bool = True, bind: str = "") -> None:
        self._state = state
        self._is_shown = is_shown
        self._names = {bind.lower()} - {""}
        self._connections: Listener

    def mount(self, app: web.Application, service: Service, connections: Listener) -> None:
        """Add to what the node's port serves, and to what happens while it does.

        Args:
            app: of the node's port; it has not begun yet.
            service: the node.
            connections: of that port, which know who asks.
        """
        state, self._connections = self._state, connections
        state.status = service.status
        metrics = Metrics(state)

        async def view(request: web.Request) -> web.StreamResponse:
            return await _whole(request, state.json()[0], "application/json")

        async def scraped(request: web.Request) -> web.StreamResponse:
            return await _whole(request, metrics.text(), CONTENT_TYPE)

        async def page(request: web.Request) -> web.StreamResponse:
            return asset(request, request.match_info.get("name", INDEX))

        app.router.add_get("/v1/view", self._guarded(view))
        app.router.add_get("/v1/live", self._guarded(self._live), allow_head=False)
        app.router.add_get("/metrics", self._guarded(scraped))
        if self._is_shown:
            app.router.add_get("/", self._guarded(page))
            app.router.add_get("/assets/{name}", self._guarded(page))

        async def end(_: web.Application) -> None:
            for watcher in state.watchers:
                watcher.end()

        # a stream goes on for ever, and nobody may wait for it when the node stops
        app.on_shutdown.append(end)
        app.cleanup_ctx.append(self._looking)

    @asynccontextmanager
    async def _looking(self, _: web.Application) -> AsyncIterator[None]:
        """The state looks at the node as long as that serves."""
        async with asyncio.TaskGroup() as tasks:
            looking = tasks.create_task(self._state.run(), name="dashboard")
            try:
                yield
            finally:
                looking.cancel()

    def _guarded(self, handler: Handler) -> Handler:
        """The handler, for those who may ask it."""

        async def answer(request: web.Request) -> web.StreamResponse:
            # who has shown a certificate may ask by any name: no browser is tricked into that
            member = await self._connections.rate_limit(request)
            why_not = None if member else refusal(request.headers, self._names)
            if why_not is not None:
                return refused(HTTPStatus.FORBIDDEN, why_not)
            try:
                return await handler(request)
            except ConnectionError:
                # whoever asked is gone, in the middle of the answer
                abort(request.protocol)
                return web.StreamResponse()

        return answer

    # --- streams --------------------------------------------------------------------------------

    async def _live(self, request: web.Request) -> web.StreamResponse:
        """Answer with a stream, until either side ends it."""
        if EVENTS not in request.headers.get(hdrs.ACCEPT, ""):
            # an image or a script of another site, in a browser that does not say so
            why = f"this is a stream: ask for it with 'Accept: {EVENTS}'"
            return refused(HTTPStatus.NOT_ACCEPTABLE, why)
        watchers, watcher = self._state.watchers, Watcher(plain_host(request.remote or ""))
        if len(watchers) >= STREAMS:
            # an address that holds most of them gives way to another
            greediest = holder_to_evict([one.host for one in watchers], watcher.host)
            if greediest is None:
                why = f"this node has {STREAMS} live streams, which is the most: close a page"
                return refused(HTTPStatus.SERVICE_UNAVAILABLE, why, {hdrs.RETRY_AFTER: "5"})
            newest = [one for one in watchers if one.host == greediest][-1]
            watchers.remove(newest)
            newest.end()
        watchers.append(watcher)
        try:
            ours, dark = request.get_extra_info("socket"), getattr(socket, "TCP_USER_TIMEOUT", None)
            if ours is not None and dark is not None:
                ours.setsockopt(socket.IPPROTO_TCP, dark, _DARK_MS)
            response = web.StreamResponse(headers={**HEADERS, hdrs.CONTENT_TYPE: EVENTS})
            await response.prepare(request)
            await response.write(_RETRY)
            await self._flow(response, watcher)
            return response
        finally:
            if watcher in watchers:
                watchers.remove(watcher)

    async def _flow(self, response: web.StreamResponse, watcher: Watcher) -> None:
        loop, serial = asyncio.get_running_loop(), 0
        while not watcher.is_over:
            # what waits is older than the view
            data, serial = self._state.json(serial)
            await _write(response, watcher.take() + sent("view", data))
            every_s = EVERY_OF_MANY_S if self._state.nodes > MANY else EVERY_S
            # all streams at the same moments, so that one view does for all
            until = (loop.time() // every_s + 1) * every_s
            # however much there is to tell, the next view comes in time
            while not watcher.is_over and loop.time() < until:
                try:
                    async with asyncio.timeout_at(until):
                        await watcher.has_news.wait()
                except TimeoutError:
                    break
                await _write(response, watcher.take())
        await _write(response, watcher.take())


async def _write(response: web.StreamResponse, data: bytes) -> None:
    """Send some bytes, each piece when the one before is on its way."""
    view = memoryview(data)
    for start in range(0, len(data), _PIECE_BYTES):
        await response.write(view[start : start + _PIECE_BYTES])


async def _whole(request: web.Request, data: bytes, content_type: str) -> web.StreamResponse:
    """Answer with some bytes."""
    response = web.StreamResponse(headers={**HEADERS, hdrs.CONTENT_TYPE: content_type})
    response.content_length = len(data)
    await response.prepare(request)
    if request.method != hdrs.METH_HEAD:
        await _write(response, data)
    return response


def refused(status: HTTPStatus, why: str, headers: Mapping[str, str] | None = None) -> web.Response:
    """An answer for people that says what is wrong, and the fix."""
    return web.Response(status=status, text=f"{why}\n", headers={**HEADERS, **(headers or {})})


# --- the files of the page ----------------------------------------------------------------------


class Asset(NamedTuple):
    """One file: its bytes, its media type, and a digest by which a browser knows it."""

    data: bytes
    content_type: str
    etag: str


def load(folder: Traversable) -> dict[str, Asset]:
    """The files of a folder that a browser may have, by name: no other name leads anywhere."""
    found = {}
    for item in folder.iterdir():
        ending = f".{item.name.rpartition('.')[2]}"
        if item.is_file() and ending in _TYPES and not item.name.startswith("."):
            data = item.read_bytes()
            found[item.name] = Asset(data, _TYPES[ending], hashlib.sha256(data).hexdigest()[:20])
    return found


@cache
def assets() -> Mapping[str, Asset]:
    """Those of this package; read once."""
    return load(files(__package__) / "assets")


def asset(request: web.Request, name: str) -> web.Response:
    """Answer a request for one of them.

    A browser asks every time whether it has the newest (`no-cache`), and gets it only where its own
    is another, so that a page never mixes the files of two versions.
    """
    found = assets().get(name)
    if found is None:
        return refused(HTTPStatus.NOT_FOUND, "the page has no such file")
    headers = {**HEADERS, hdrs.ETAG: f'"{found.etag}"', hdrs.CACHE_CONTROL: "no-cache"}
    if any(tag.value in (found.etag, "*") for tag in request.if_none_match or ()):
        return web.Response(status=HTTPStatus.NOT_MODIFIED, headers=headers)
    return web.Response(body=found.data, headers={**headers, hdrs.CONTENT_TYPE: found.content_type})
