"""Real nodes with dashboards on loopback: real sockets and clocks, quadratic tasks."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from typing import Any

import aiohttp
import numpy as np
import pytest

from p2pfl.config import LimitsConfig, NodeConfig
from p2pfl.dashboard.server import DashboardServer
from p2pfl.dashboard.state import DashboardState
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.machine.worker import Worker
from p2pfl.modes import choose_mode
from p2pfl.node import Node
from tests.node.swarm import Memory, Quadratic

TIMEOUT_S = 60.0
SIZE = 16
QUICK = {
    "train": {"cycle_min_s": 0.02, "cycle_target_s": 0.01, "evaluate_every_s": 0.1},
    "membership": {"probe_interval_s": 0.2, "probe_timeout_s": 0.1},
}


@dataclass
class LiveNode:
    """A running node and its dashboard.

    Attributes:
        url: where its page is.
    """

    node: Node
    state: DashboardState
    transport: HttpTransport
    task: asyncio.Task[str]
    url: str

    @property
    def id(self) -> str:
        return self.node.id

    @property
    def address(self) -> str:
        return self.transport.address

    @property
    def mixed(self) -> int:
        """Exchanges that moved a model."""
        return sum(self.node.recorder.counters.staleness_counts)

    async def stop(self) -> None:
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task


@asynccontextmanager
async def live_node(
    name: str,
    *peers: LiveNode,
    swarm_key: SwarmKey | None = None,
    credentials: Credentials | None = None,
    is_shown: bool = True,
    bind: str = "127.0.0.1",
    port: int = 0,
    limits: LimitsConfig | None = None,
    incarnation: int = 1,
    **config: Any,
) -> AsyncIterator[LiveNode]:
    """A node of one swarm with `peers`; it is stopped in the end."""
    key = NodeKey.new() if credentials is None else credentials.key
    limits = limits or LimitsConfig()
    if swarm_key is not None:
        credentials = Credentials.member(key, swarm_key)
    state, worker = DashboardState(Memory()), Worker()
    page = DashboardServer(state, is_shown=is_shown, bind=bind)
    transport = HttpTransport(bind, port, limits, None, credentials, [page.mount])
    target = np.random.default_rng([len(name), *name.encode()]).standard_normal(SIZE)
    settings = {"name": name, "swarm": "kitchen", "limits": limits, **QUICK, **config}
    node = Node(
        mode=choose_mode,
        node_id=key.node,
        incarnation=incarnation,
        config=NodeConfig.model_validate(settings),
        learner=Quadratic(target.astype(np.float32)),
        transport=transport,
        discovery=StaticPeers([f"127.0.0.1:{peer.transport.port}" for peer in peers]),
        journal=state,
        store=None,
        clock=time.monotonic,
        executor=worker,
        rng=np.random.default_rng(1),
        signer=credentials,
    )
    transport.is_banned = node.trust.is_banned
    async with AsyncExitStack() as ending:
        ending.enter_context(closing(worker))
        ending.enter_context(closing(transport))
        tasks = await ending.enter_async_context(asyncio.TaskGroup())
        task = tasks.create_task(node.run())
        scheme = "http" if credentials is None else "https"
        found = LiveNode(node, state, transport, task, f"{scheme}://127.0.0.1:{transport.port}")
        try:
            yield found
        finally:
            await found.stop()


@asynccontextmanager
async def http_client(**options: Any) -> AsyncIterator[aiohttp.ClientSession]:
    """An HTTP client that keeps cookies as a browser does: across all ports of a host."""
    jar, takes = aiohttp.CookieJar(unsafe=True), {"Accept": "text/event-stream, */*"}
    async with (
        asyncio.timeout(TIMEOUT_S),
        aiohttp.ClientSession(cookie_jar=jar, headers=takes, **options) as session,
    ):
        yield session


async def events(response: aiohttp.ClientResponse) -> AsyncIterator[tuple[str, Any]]:
    """Server-sent events as they come; comments as ("", text)."""
    kind = ""
    async for line in response.content:
        text = line.decode().rstrip("\n")
        field, _, value = text.partition(": ")
        match field:
            case "event":
                kind = value
            case "data":
                yield kind, json.loads(value)
            case "" if value:
                yield "", value
            case _:
                pass


def promtool_check(*arguments: object, stdin: bytes = b"") -> bytes:
    """The output of `promtool check`, which must succeed."""
    if shutil.which("promtool") is None:
        pytest.skip("promtool is missing: apt-get install prometheus")
    command = ["promtool", "check", *map(str, arguments)]
    done = subprocess.run(command, input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert done.returncode == 0, done.stdout
    return done.stdout
