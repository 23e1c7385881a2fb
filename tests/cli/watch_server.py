"""A fake node that serves `/v1/live` on loopback, and builders for its views."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from p2pfl.dashboard.view import FIELDS, OPTIONAL, remarks
from p2pfl.lan.credentials.certificates import Credentials

NAMES = ("anna", "boris", "chloe", "dora", "emil", "fritz", "greta", "hugo", "ida", "jan")


def name_of(place: int) -> str:
    """The label of a node, by its place."""
    return NAMES[place] if place < len(NAMES) else f"node-{place:02}"


def id_of(place: int) -> str:
    """The id of a node, by its place."""
    return f"{place + 10:02x}" * 16


def node_row(place: int, **changes: Any) -> dict[str, Any]:
    """One entry of `nodes`."""
    found = {
        "node": id_of(place),
        "name": name_of(place),
        "is_self": False,
        "state": "training",
        "incarnation": 1,
        "addresses": [f"127.0.0.1:{4000 + place}"],
        "address": f"127.0.0.1:{4000 + place}",
        "age": 1000 + 10 * place,
        "own_steps": 200,
        "cycles": 10 + place,
        "cycle_s": 0.5,
        "loss": 0.5 + place / 100,
        "accuracy": 0.9 - place / 100,
        "staleness": 0.5,
        "distance": 1.5,
        "bytes_in": 1_000_000 + place,
        "bytes_out": 2_000_000,
        "throttled": "",
        "told_ago_s": 2.0,
        "heard_ago_s": 1.0,
        "refusals": {},
        "suspended": None,
        "denied": False,
    }
    return {"remarks": remarks(found | changes)} | found | changes


def view(place: int, count: int = 3, at: float = 1000.0, **changes: Any) -> dict[str, Any]:
    """Build the view of node number `place` in a swarm of `count`."""
    entries = [
        node_row(one, is_self=True, told_ago_s=0.0, heard_ago_s=None)
        if one == place
        else node_row(one)
        for one in range(count)
    ]
    return {
        "format": 1,
        "at": at,
        "node": id_of(place),
        "name": name_of(place),
        "swarm": "kitchen",
        "is_keyed": False,
        "version": "0.2.0",
        "fault_model": "crash",
        "topology": "random-3",
        "parameters": 12345,
        "fields": [field._asdict() for field in FIELDS if field.key not in OPTIONAL],
        "nodes": entries,
        "unlisted": 0,
        "incompatible": {},
        "overall": {
            "count": float(count),
            "reporting": 1.0,
            "mean_accuracy": 0.875,
            "worst_tenth_accuracy": 0.81,
            "mean_loss": 0.52,
            "consensus_distance": 2.5,
        },
        "staleness": {"edges": [0, 0.25, 0.5, 1, None], "counts": [5, 9, 4, 2]},
        "merges": [{"at": at - 1, "peer": id_of(1), "why": "mixed with weight 0.42"}],
        "timeline": [{"at": at - 60, "kind": "started", "node": None, "detail": ""}],
        "curves": {
            "nodes": {
                id_of(one): [
                    [at - 30 + i, 0.5 + 0.01 * i - one / 100, 1 - 0.01 * i] for i in range(30)
                ]
                for one in range(count)
            },
            "overall": [
                [at - 30 + i, 0.5 + 0.01 * i, 0.45 + 0.01 * i, 3 - i / 15] for i in range(30)
            ],
        },
        "rates": {"bytes_in_per_s": 1e5, "bytes_out_per_s": 2e5, "exchanges_per_s": 1.25},
        "warnings": [],
        "throttled": [],
    } | changes


def heard_of(count: int) -> list[dict[str, Any]]:
    """Entries of rumoured members; their names sort first."""
    return [
        node_row(100 + place, name=f"a-{place:03}", state="only heard of", accuracy=1.0)
        for place in range(count)
    ]


@dataclass
class Server:
    """One node on one port.

    Attributes:
        make_view: builds its view.
        port: 0 before it was first started; it is the same from then on.
    """

    make_view: Callable[[], dict[str, Any]]
    credentials: Credentials | None = None
    every_s: float = 0.1
    port: int = 0
    _ending: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Server]:
        """Serve; streams end at once when it ends."""
        app = web.Application()
        app.router.add_get("/v1/live", self._live)
        runner = web.AppRunner(app, shutdown_timeout=1.0)
        await runner.setup()
        self._ending.clear()
        context = self.credentials.server_context() if self.credentials is not None else None
        site = web.TCPSite(runner, "127.0.0.1", self.port, ssl_context=context)
        await site.start()
        self.port = runner.addresses[0][1]
        try:
            yield self
        finally:
            self._ending.set()
            await runner.cleanup()

    async def _live(self, request: web.Request) -> web.StreamResponse:
        stream = web.StreamResponse()
        stream.content_type = "text/event-stream"
        await stream.prepare(request)
        await stream.write(b"retry: 1000\n\n: hello\n\nevent: merge\ndata: {}\n\n")
        with suppress(ConnectionError):
            while not self._ending.is_set():
                await stream.write(
                    f"event: view\ndata: {json.dumps(self.make_view())}\n\n".encode()
                )
                with suppress(TimeoutError):
                    async with asyncio.timeout(self.every_s):
                        await self._ending.wait()
        return stream
