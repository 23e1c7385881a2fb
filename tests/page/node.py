"""A fake node that serves the page, `/v1/view` and `/v1/live`; only the test changes its data."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Coroutine
from itertools import pairwise
from typing import Any, TypeVar

import numpy as np
from aiohttp import web

from p2pfl.dashboard.server import INDEX, asset
from tests.cli import watch_server

T = TypeVar("T")
NOW = 1_732_000_000.0
EDGES = [0.0, 0.5, 1.0, 2.0, None]
"""The last bin is open: JSON has no infinity."""
EVIL = "<img src=x onerror=alert(1)>\"'&amp;"


def member(at: int, **changes: Any) -> dict[str, Any]:
    """The node at a place: n1 is the serving node."""
    found = {
        "node": f"{(at * 0x9E3779B1) % 2**32:08x}{at:08x}",
        "name": f"n{at + 1}",
        "is_self": at == 0,
        "address": f"192.168.100.{at % 250 + 2}:40000",
        "accuracy": 0.97 - at / 1e3,
    }
    return watch_server.node_row(at, **found | changes)


def merge(peer: str, *, ago_s: float = 0.0, is_accepted: bool = True) -> dict[str, Any]:
    """An exchange of the serving node."""
    outcome, why = ("flow", "mixed with weight 0.5") if is_accepted else ("timeout", "no answer")
    found = {"at": NOW - ago_s, "peer": peer, "role": "initiator", "outcome": outcome, "why": why}
    return found | {"is_accepted": is_accepted}


def happened(kind: str, node: str | None, detail: str = "", ago_s: float = 0.0) -> dict[str, Any]:
    """An entry of the timeline."""
    return {"at": NOW - ago_s, "kind": kind, "node": node, "detail": detail}


def view(count: int = 6, **changes: Any) -> dict[str, Any]:
    """What a node knows of a swarm of so many."""
    nodes = [member(at) for at in range(count)]
    ids = [one["node"] for one in nodes]
    times = np.linspace(NOW - 120, NOW, 60).round(1).tolist()
    curve = [(at, 0.95 - 0.8 / (place + 1)) for place, at in enumerate(times)]
    own = {
        "node": ids[0],
        "name": "n1",
        "swarm": "digits-at-home",
        "uptime_s": 120.0,
        "started": NOW - 120,
        "incarnation": 1,
        "nodes": nodes,
        "links": [{"a": a, "b": b, "ago_s": 9.0} for a, b in pairwise(ids)],
        "staleness": {"edges": EDGES, "counts": [7, 12, 3, 1]},
        "merges": [merge(node, ago_s=5.0) for node in ids[1:2]],
        "timeline": [happened("started", ids[0], "start 1", 120.0)],
        "curves": {
            "nodes": {
                node: [(at, y - place / 1e3, 0.1) for at, y in curve]
                for place, node in enumerate(ids)
            },
            "overall": [(at, y, y - 0.05, 3 - 2 * y) for at, y in curve],
        },
    }
    return watch_server.view(0, 1, NOW) | own | changes


class Node:
    """Serves a view; its loop runs in a thread, so that a test may drive a browser meanwhile.

    Attributes:
        view: the view that it serves.
        refusal: status and text with which stream requests are refused.
        is_silent: keeps connections and says nothing, as a machine that lost its network.
    """

    def __init__(self, view: dict[str, Any]) -> None:
        self.view = view
        self.refusal: tuple[int, str] | None = None
        self.is_silent = False
        self._port = 0
        self._report = ""
        self._streams: set[asyncio.Queue[str | None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._runner: web.AppRunner

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._port}/"

    def __enter__(self) -> Node:
        self._thread.start()
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _do(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(60)

    def publish(self, kind: str = "view", event: Any = None, **changes: Any) -> None:
        """Send an event to all streams; by default the view, updated with `changes`."""
        self.view = self.view | changes

        async def put() -> None:
            if kind == "report":  # a real node repeats it for a page that connects anew
                self._report = _event(kind, event)
            for queue in self._streams:
                queue.put_nowait(_event(kind, self.view if event is None else event))

        self._do(put())

    def start(self) -> None:
        """It listens, on the port of before."""

        async def listen() -> None:
            app = web.Application()
            app.router.add_get("/v1/{kind}", self._answer)
            app.router.add_get("/", self._file)
            app.router.add_get("/assets/{name}", self._file)
            self._runner = web.AppRunner(app, shutdown_timeout=0.1)
            await self._runner.setup()
            await web.TCPSite(self._runner, "127.0.0.1", self._port, reuse_address=True).start()
            self._port = self._runner.addresses[0][1]

        self._do(listen())

    def stop(self) -> None:
        """It is gone: nobody listens, all streams break."""

        async def end() -> None:
            for queue in self._streams:
                queue.put_nowait(None)
            await self._runner.cleanup()

        self._do(end())

    async def _file(self, request: web.Request) -> web.StreamResponse:
        return asset(request, request.match_info.get("name", INDEX))

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        if request.match_info["kind"] == "view":
            return web.json_response(self.view)
        if self.refusal is not None:
            return web.Response(status=self.refusal[0], text=self.refusal[1])
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        queue: asyncio.Queue[str | None] = asyncio.Queue()
        self._streams.add(queue)
        text: str | None = "" if self.is_silent else self._report + _event("view", self.view)
        try:
            while text is not None:
                await response.write(f": a comment\n\n{text}".encode())
                text = await queue.get()
        except ConnectionError:
            pass  # the browser left
        finally:
            self._streams.discard(queue)
        return response


def _event(kind: str, value: Any) -> str:
    return f"event: {kind}\ndata: {json.dumps(value, allow_nan=False)}\n\n"
