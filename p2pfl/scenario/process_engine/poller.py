"""Polls node processes over HTTPS: their status, and their models for the consensus distance."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import aiohttp
import numpy as np

from p2pfl.core.exchange.mixing import consensus_distance
from p2pfl.core.parameters import Vector
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Model, Packet, Pull
from p2pfl.dashboard.proxy import Proxy
from p2pfl.errors import WireError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.scenario.process_engine.config import STATUS_S
from p2pfl.scenario.process_engine.faulty_transport import HOST
from p2pfl.scenario.process_engine.processes import Condition, NodeProcess

PULL_VALUES_MAX = 1 << 20
"""Larger models are not pulled, because that would itself load the nodes."""
PULL_S = 1.0
"""The interval between pulls of all models."""
PULL_TIMEOUT_S = 5.0
"""Long enough for a node on an overloaded device; one that freezes meanwhile costs this much."""
FRESH_S = 2.0
"""Maximum age of a status that still counts as current."""

_FAILURES = (aiohttp.ClientError, OSError, TimeoutError, KeyError, ValueError, WireError)


class Poller:
    """Keeps each node's `status` current; the bytes of its own pulls are not counted there.

    Args:
        swarm: the name of the nodes' swarm.
        ports: by the nodes' names.
        credentials: under the swarm's key.

    Attributes:
        distance: the consensus distance at the latest pull; NaN if that got no two like models.
    """

    def __init__(
        self,
        swarm: str,
        nodes: Sequence[NodeProcess],
        ports: Mapping[str, int],
        session: aiohttp.ClientSession,
        credentials: Credentials,
    ) -> None:
        self._swarm = swarm
        self._nodes = nodes
        self._ports = ports
        self._session = session
        self._credentials = credentials
        self._tls = credentials.client_context()
        self._proxy: Proxy | None = None
        self._has_answer = asyncio.Event()
        self._pulled = Counter[tuple[str, int]]()
        self.distance = math.nan

    def page(self, node: NodeProcess) -> str:
        """The URL of a node's page, while `serve_pages` runs; a browser has no key."""
        return self._proxy.page(self._address(node)) if self._proxy else ""

    def single_use(self, page: str) -> str:
        """A URL for a page that may be given to a browser, whose arguments show in `ps`."""
        return self._proxy.once(page) if self._proxy and page else ""

    async def serve_pages(self) -> None:
        """Serve the nodes' pages to browsers on this device, once there is one."""
        await self._has_answer.wait()
        self._proxy = Proxy(self._credentials)
        await self._proxy.serve()

    async def poll_status(self, node: NodeProcess) -> None:
        """Poll one node's status; each has its own loop, so a frozen node delays no other."""
        while True:
            if node.condition is Condition.RUNNING:
                with suppress(*_FAILURES):
                    url = self._url(node, "status")
                    async with self._session.get(url, ssl=self._tls) as response:
                        reply = await response.json()
                    # an address may be another program's by now
                    if (reply["name"], reply["swarm"]) == (node.name, self._swarm):
                        self.take_status(node, reply)
            await asyncio.sleep(STATUS_S)

    def take_status(self, node: NodeProcess, status: dict[str, Any]) -> None:
        """Store a node's status."""
        status["bytes_out"] -= self._pulled[status["node"], status["incarnation"]]
        node.update_status(time.monotonic(), status)
        self._has_answer.set()

    async def poll_distance(self) -> None:
        """Periodically pull all models, if small enough, and compute the consensus distance."""
        while True:
            running = (node for node in self._nodes if node.condition is Condition.RUNNING)
            nodes = [node for node in running if node.status_at > node.began]
            distance = math.nan
            if nodes and nodes[0].status["parameters"] <= PULL_VALUES_MAX:
                pulled = await asyncio.gather(*map(self._pull, nodes))
                models = [model for model in pulled if model is not None]
                if len(models) > 1 and len({model.size for model in models}) == 1:
                    stacked = np.stack(models)
                    distance = await asyncio.to_thread(consensus_distance, stacked)
            self.distance = distance
            await asyncio.sleep(PULL_S)

    async def _pull(self, node: NodeProcess) -> Vector | None:
        """A node's weights, or None if it has none yet or does not answer in time."""
        about = node.status
        us, url = self._credentials.node, self._url(node, "pull")
        request = Packet(self._swarm, about["layout"], us, about["address"], 1, Pull())
        with suppress(*_FAILURES):
            async with (
                asyncio.timeout(PULL_TIMEOUT_S),
                self._session.post(url, data=wire.encode(request), ssl=self._tls) as response,
            ):
                reply = await response.read()
            self._pulled[about["node"], about["incarnation"]] += len(reply)
            body = wire.decode(reply).body
            if isinstance(body, Model) and body.payload is not None:
                return body.payload.values()
        return None

    def _url(self, node: NodeProcess, what: str) -> str:
        return f"https://{self._address(node)}/v1/{what}"

    def _address(self, node: NodeProcess) -> str:
        return f"{HOST}:{self._ports[node.name]}"


def fresh_status(node: NodeProcess) -> Mapping[str, Any]:
    """The latest status of a running node's current incarnation; empty if stale."""
    is_fresh = node.status_at > max(node.began, time.monotonic() - FRESH_S)
    return node.status if is_fresh and node.condition is Condition.RUNNING else {}
