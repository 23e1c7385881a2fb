"""A whole node in this process, on a real loopback socket and the real clock."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from typing import Any

import numpy as np

from p2pfl.config import LimitsConfig, NodeConfig
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.machine.worker import Worker, background
from p2pfl.node import Node
from tests.lan.transport.test_http import come_true
from tests.node.swarm import Memory


@asynccontextmanager
async def running(
    config: Mapping[str, Any], signer: Credentials | None = None, **parts: Any
) -> AsyncIterator[Node]:
    """A node after its first cycle, which must outlast the block; `parts` go to `Node`."""
    if "transport" not in parts:
        parts["transport"] = HttpTransport("127.0.0.1", 0, LimitsConfig(), credentials=signer)
    with closing(parts["transport"]), closing(Worker()) as worker:
        defaults = {
            "node_id": signer.node if signer else "a" * 32,
            "incarnation": 1,
            "discovery": StaticPeers([]),
            "journal": Memory(),
            "store": None,
            "clock": time.monotonic,
            "executor": worker,
            "rng": np.random.default_rng(2),
        }
        node = Node(config=NodeConfig.model_validate(config), signer=signer, **defaults | parts)
        cycles = node.progress.cycles
        async with background(node=node.run()) as (task,), asyncio.timeout(90):
            await come_true(lambda: node.progress.cycles > cycles)
            yield node
            assert not task.done()
