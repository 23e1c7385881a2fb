"""A bug in a request handler, over real HTTP: the initiator gets an error, the node goes on."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pfl.config import LimitsConfig
from p2pfl.core.codecs import encode
from p2pfl.core.parameters import CHUNK
from p2pfl.core.wire.messages import Ack, Body, Exchange, Flow, Packet, Probe, QueryOutcome
from p2pfl.errors import PeerTimeout
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.node import Node
from tests.lan.live import running
from tests.lan.transport.test_http import serving
from tests.node.swarm import Memory, Quadratic

INITIATOR = "f" * 32


class Buggy:
    """A transport in which a bug comes to light when it is armed."""

    def __init__(self, true: HttpTransport) -> None:
        self._true = true
        self.is_armed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._true, name)

    @property
    def address(self) -> str:
        if self.is_armed:
            raise KeyError("of nobody")
        return self._true.address


class FailingRng:
    """A generator that fails after it has rounded so many pieces; None is never."""

    def __init__(self) -> None:
        self._true = np.random.default_rng(2)
        self.left: int | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._true, name)

    def random(self, *args: Any, **options: Any) -> Any:
        if self.left == 0:
            raise KeyError("of nobody")
        if self.left is not None:
            self.left -= 1
        return self._true.random(*args, **options)


@asynccontextmanager
async def running_node(
    size: int, rng: Any = None, **config: Any
) -> AsyncIterator[tuple[Node, Buggy, HttpTransport]]:
    """A node, its transport, and another's to ask it with."""
    model = np.random.default_rng(1).normal(size=size).astype(np.float32)
    buggy = Buggy(HttpTransport("127.0.0.1", 0, LimitsConfig()))
    starting = running(
        {"name": "a", "train": {"cycle_min_s": 60}, **config},
        learner=Quadratic(model),
        transport=buggy,
        journal=Memory(awaits_bugs=True),
        rng=rng or np.random.default_rng(2),
    )
    async with serving() as theirs, starting as node:
        yield node, buggy, theirs


@pytest.mark.parametrize("size", [100, 400_000])
@pytest.mark.parametrize("fault_model", ["crash", "byzantine"])
async def test_a_bug_in_a_reply_is_reported_and_counted_and_leaks_no_buffer(
    size: int, fault_model: str
) -> None:
    async with running_node(size, fault_model=fault_model) as (node, buggy, client):

        def packet(body: Body, floor: int = 0) -> Packet:
            layout = node.layout.digest
            return Packet("default", layout, INITIATOR, client.address, 1, body, floor=floor)

        async def send(body: Body, floor: int = 0) -> Any:
            return (await client.request(home, packet(body, floor))).body

        home = node.transport.address
        near = node.state.x + np.float32(1e-4)
        payload = encode("float32", near, np.random.default_rng(0))
        exchange = Exchange(3, node.state.age, 5, 5, 0.0, 0.0, 0.5, payload)
        buggy.is_armed = True
        with pytest.raises(PeerTimeout, match=r"500|broke off"):
            await send(exchange)
        buggy.is_armed = False
        assert node.recorder.counters.faults["bug"] == 1
        inbox = node.state.reply_cache
        assert inbox.arriving_bytes == 0
        kept = inbox.find(INITIATOR, 3)
        assert kept is not None
        assert not kept.is_mixing
        # both ends agree that nothing flowed
        flow = await send(QueryOutcome(3))
        assert isinstance(flow, Flow)
        assert not flow.payload.values().any()
        assert isinstance(await send(Probe(), floor=4), Ack)
        assert inbox.find(INITIATOR, 3) is None
        assert inbox.nbytes == 0


async def test_a_bug_while_mixing_is_counted_and_the_rest_of_the_flow_is_zero() -> None:
    rng = FailingRng()
    async with running_node(400_000, rng, gossip={"codec": "int8"}) as (node, _, client):
        home = node.transport.address
        near = node.state.x + np.float32(1e-4)
        payload = encode("int8", near, np.random.default_rng(0))
        exchange = Exchange(3, node.state.age, 5, 5, 0.0, 0.0, 0.5, payload)
        packet = Packet("default", node.layout.digest, INITIATOR, client.address, 1, exchange)
        before = node.state.x.copy()
        rng.left = 2
        with pytest.raises(PeerTimeout):
            await client.request(home, packet)
        assert node.recorder.counters.faults["bug"] == 1
        assert node.state.reply_cache.arriving_bytes == 0
        reply = await client.request(home, replace(packet, body=QueryOutcome(3)))
        assert isinstance(reply.body, Flow)
        flow = reply.body.payload.values()
        assert flow[: 2 * CHUNK].any()
        assert not flow[2 * CHUNK :].any()
        assert np.array_equal(node.state.x, before + flow)
