"""Low-rank exchanges of whole nodes over real sockets on loopback."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.codecs import LOW_RANK, Encoded
from p2pfl.core.events import Exchanged
from p2pfl.core.wire import wire
from p2pfl.gossip.rules.low_rank.shapes import shapes_of
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.transport.bodies import SMALL_BYTES
from tests.gossip.exchange.drifting import Drifting
from tests.gossip.rules.low_rank.layouts import divided, layout_of
from tests.lan.live import running
from tests.lan.test_tls import member
from tests.lan.transport.test_http import FakeService, come_true, exchange, packet, serving
from tests.node.swarm import Memory

LAYOUT = layout_of((1500, 2000), (300_000,), statistics=100)
"""Its vector makes even the replies too large for one piece."""
SHAPES = divided(LAYOUT)


@pytest.mark.extended
@pytest.mark.parametrize("has_keys", [False, True])
async def test_two_nodes_keep_the_sum_of_their_updates(monkeypatch, has_keys):
    assert SHAPES.reply_nbytes > SMALL_BYTES
    config = {
        "train": {"momentum": 0.0, "cycle_min_s": 0.2, "steps_max": 1},
        "gossip": {"catch_up_ratio": 0.0, "staleness_rule": "plain"},
        "throttle": {"rate_bytes_per_s": 3e6},
    }
    nodes, journals = [], [Memory(awaits_bugs=True), Memory(awaits_bugs=True)]
    # the budget may raise the rank at any time
    sizes = [shapes_of(LAYOUT, rank).reply_nbytes for rank in (12, 24, 48)]
    of_low_rank = {("initiator", "flow", size) for size in sizes}

    def flows(journal):
        found = journal.of(Exchanged)
        return sum((e.role, e.outcome, e.bytes_in) in of_low_rank and e.distance > 0 for e in found)

    async with AsyncExitStack() as stack:
        for index, name in enumerate(("anna", "boris")):
            signer = member(name) if has_keys else None
            starting = running(
                config,
                signer,
                node_id=signer.node if signer else f"{index}" * 32,
                learner=Drifting(index, layout=LAYOUT),
                discovery=StaticPeers([node.transport.address for node in nodes]),
                journal=journals[index],
                rng=np.random.default_rng(index),
            )
            nodes.append(await stack.enter_async_context(starting))
        await come_true(lambda: min(map(flows, journals)) >= 3)
        for node in nodes:
            monkeypatch.setattr(node.state, "can_initiate", lambda: False)
            node.learner.awaits_batch = True
        await come_true(lambda: not any(len(n.state.open_exchanges) for n in nodes))
        await come_true(lambda: not any(n.calls._is_training for n in nodes))
        trained = sum(0.1 + 1e-4 * node.state.own_steps * node.learner.way for node in nodes)
        assert np.abs(sum(node.state.x for node in nodes) - trained).max() < 1e-5
        assert not any(node.recorder.counters.faults["bug"] for node in nodes)
        assert not any(node.trust.reputation.has_faults for node in nodes)


async def test_a_request_that_stalls_and_breaks_off_never_begins_an_answer():
    size, boris = SHAPES.request_nbytes, FakeService()
    payload = Encoded(LOW_RANK, size, np.zeros(size, np.uint8), shapes=SHAPES.packed)
    body = wire.encode(replace(packet(exchange(payload)), rumours=()))
    head = f"POST /v1/exchange HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n"
    async with serving(boris) as server:
        _, writer = await asyncio.open_connection(*server.address.split(":"))
        writer.write(head.encode() + body[: size // 2])
        await come_true(lambda: boris.arriving)
        writer.close()
        await writer.wait_closed()
        await come_true(lambda: boris.faults)
    assert boris.received == []
