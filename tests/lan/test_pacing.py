"""A bound on what a node takes of the LAN, over real sockets on loopback."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack

import numpy as np
import pytest

from p2pfl.core.events import Exchanged, Fault, MemberChanged, Notice
from p2pfl.lan.addresses import StaticPeers
from p2pfl.node import Node
from p2pfl.ports import Checkpoint
from p2pfl.runtime.throttle import THROTTLED
from tests.lan.live import running
from tests.lan.transport.test_http import come_true
from tests.node.swarm import Memory, Quadratic, virtual

SIZE, RATE, MOVED = 1_000_000, 1e6, 12e6
QUICK = {
    "gossip": {"codec": "float32"},
    "train": {"cycle_min_s": 0.1, "evaluate_every_s": 60},
    "membership": {"probe_interval_s": 0.5, "probe_timeout_s": 0.4},
}


@pytest.mark.slow
async def test_a_model_of_4_mb_takes_1_mb_a_second_and_arrives_whole(monkeypatch) -> None:
    rng = np.random.default_rng(1)
    given = [rng.standard_normal(SIZE).astype(np.float32) for _ in range(2)]
    nodes, journals = [], [Memory(awaits_bugs=True) for _ in given]
    # the token bucket starts empty; a later window could begin with a second of saved credit
    began = time.monotonic()
    async with AsyncExitStack() as stack:
        for index, throttle in enumerate(({"rate_bytes_per_s": RATE}, {})):
            starting = running(
                {**QUICK, "throttle": throttle},
                node_id=f"{index}" * 32,
                learner=Quadratic(np.zeros(SIZE, np.float32), 0.0),
                discovery=StaticPeers([node.transport.address for node in nodes]),
                journal=journals[index],
                rng=np.random.default_rng(index),
                saved=Checkpoint(given[index].copy(), None, None, 1000, 1000, 10),
            )
            nodes.append(await stack.enter_async_context(starting))
        bounded, free = nodes
        await come_true(lambda: bounded.state.mixes and _moved(bounded) >= MOVED)
        assert _moved(bounded) <= 1.1 * RATE * (time.monotonic() - began)
        assert any("MB/s" in sentence for sentence in bounded.throttle.throttled)
        for node in nodes:
            monkeypatch.setattr(node.state, "can_initiate", lambda: False)
        await come_true(lambda: not any(len(n.state.open_exchanges) for n in nodes))
        mass = sum(node.state.x.astype(np.float64) for node in nodes)
        assert np.abs(mass - np.sum(given, axis=0, dtype=np.float64)).max() < 1e-5
        # with the socket buffers drained, the other end has counted the same, plus the requests
        # that it had written before it got Busy
        in_vain = sum(e.outcome != "flow" for e in journals[1].of(Exchanged))
        assert _moved(free) <= 1.1 * RATE * (time.monotonic() - began) + in_vain * 4 * SIZE


@pytest.mark.extended
@virtual
async def test_a_paced_model_causes_no_timeout_no_suspicion_and_few_requests_in_vain(swarm):
    rng = np.random.default_rng(1)
    for name, throttle in (("a1", {"rate_bytes_per_s": RATE}), ("b2", {})):
        model = rng.standard_normal(SIZE).astype(np.float32)
        settings = QUICK | {"train": {"cycle_min_s": 0.5, "evaluate_every_s": 60}}
        swarm.start_averaging(name, model, **settings, throttle=throttle)
    bounded = swarm.nodes["a1"]
    await asyncio.sleep(1.5 * MOVED / RATE)
    assert bounded.state.mixes
    assert sum(e.outcome == "busy" for e in swarm.memories["b2"].of(Exchanged)) <= 3
    for journal in swarm.memories.values():
        outcomes = {e.outcome for e in journal.events if isinstance(e, Exchanged)}
        assert outcomes <= {"flow", "busy"}
        assert {e.kind for e in journal.events if isinstance(e, Fault | Notice)} <= {THROTTLED}
        changes = [e.status for e in journal.events if isinstance(e, MemberChanged)]
        assert "suspect" not in changes


def _moved(node: Node) -> int:
    traffic = node.transport.traffic
    return traffic.bytes_in + traffic.bytes_out
