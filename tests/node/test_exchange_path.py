"""Which of our files one exchange runs through, at both ends: the list must not grow unnoticed."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from types import FrameType

import numpy as np

import p2pfl
from p2pfl.config import LimitsConfig, NodeConfig
from p2pfl.core.messages import Probe
from p2pfl.lan.http import HttpTransport
from p2pfl.node import Node
from p2pfl.ports import Checkpoint, Transport
from tests.node.swarm import Memory, Quadratic, Swarm, virtual

PACKAGE = f"{Path(p2pfl.__file__).parent}/"
EXCHANGE = {
    *("node/initiator", "node/responder", "node/rpc", "node/work"),
    *("core/exchange", "core/mixing", "core/reply_cache"),
    *("core/messages", "core/wire", "core/codecs", "core/parameters"),
}
"""Build, send, mix and settle the exchange."""
CONSULTED = {
    *("core/membership", "core/members", "core/status", "node/status"),  # piggybacked gossip
    *("core/trust", "node/trust", "core/byzantine"),  # bans and corrupt models
    *("core/limits", "node/throttle", "node/recorder"),  # timeouts, rates, the journal
    *("core/links", "core/rest"),  # the choice of codec, and whether anybody still learns
}
SIMULATOR = {"sim/network", "sim/faults", "sim/loop"}
HTTP = {
    *("lan/http", "lan/bodies", "lan/listener", "lan/outgoing", "lan/addresses", "lan/browsers"),
    *("core/fields", "text"),  # validation of received bytes
}


def idle_node(number: int, transport: Transport) -> Node:
    """Build a node whose loops never run, so that nothing but the exchange is measured."""
    weights = np.full(1000, number, np.float32)
    return Node(
        node_id=f"{number:08x}",
        incarnation=1,
        config=NodeConfig(),
        learner=Quadratic(weights),
        transport=transport,
        discovery=None,  # type: ignore[arg-type]
        journal=Memory(),
        store=None,
        clock=asyncio.get_running_loop().time,
        executor=asyncio.to_thread,
        rng=np.random.default_rng(number),
        saved=Checkpoint(weights, None, None, 100, 100, 10),
    )


async def files_of_one_exchange(first: Transport, second: Transport) -> set[str]:
    a, b, paths = idle_node(1, first), idle_node(2, second), set[str]()

    def on_call(frame: FrameType, *_: object) -> None:
        paths.add(frame.f_code.co_filename)

    async with first.serve(a.responder), second.serve(b.responder):
        await a.rpc.send(second.address, a.rpc.packet(Probe(), to=b.id), 10)
        assert await a.initiator.exchange(b.id)
        a.state.times.of(b.id).whole.on_reply(10)  # no timeout on a busy machine
        sys.setprofile(on_call)
        try:
            await a.initiator.exchange(b.id)
        finally:
            sys.setprofile(None)
    assert a.recorder.counters.initiator == b.recorder.counters.responder == {"flow": 2}
    return {path[len(PACKAGE) : -len(".py")] for path in paths if path.startswith(PACKAGE)}


@virtual
async def test_the_files_of_a_simulated_exchange(swarm: Swarm) -> None:
    files = await files_of_one_exchange(*map(swarm.network.attach, ("10.0.0.1:1", "10.0.0.2:1")))
    assert EXCHANGE <= files <= EXCHANGE | CONSULTED | SIMULATOR, " ".join(sorted(files))


async def test_the_files_of_an_exchange_over_http() -> None:
    transports = [HttpTransport("127.0.0.1", 0, LimitsConfig()) for _ in range(2)]
    files = await files_of_one_exchange(*transports)
    assert EXCHANGE <= files <= EXCHANGE | CONSULTED | HTTP, " ".join(sorted(files))
