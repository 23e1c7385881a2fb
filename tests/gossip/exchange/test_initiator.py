"""What the initiator does with each answer to an exchange, and whom it asks next."""

import asyncio

import numpy as np
import pytest

from p2pfl.core.wire.messages import (
    Busy,
    Exchange,
    Probe,
    QueryOutcome,
    Reason,
    Refused,
    Rumour,
    Status,
)
from p2pfl.errors import PeerTimeout, PeerUnreachable
from p2pfl.gossip.exchange.initiator import Attempt
from tests.node.quiet import outcomes, quiet_nodes
from tests.node.swarm import TransportProxy, override_reply, virtual


class Faulty(TransportProxy):
    """Raises `error` for requests of the `kinds`; if `arrives`, after the peer has answered."""

    kinds, error, arrives, failures = (), PeerTimeout, True, 0

    async def request(self, address, packet, room, begin):
        if not isinstance(packet.body, self.kinds):
            return await self.inner.request(address, packet, room, begin)
        if self.arrives:
            await self.inner.request(address, packet, room, lambda _: None)
        self.failures += 1
        raise self.error("injected")


@virtual
async def test_both_ends_record_an_exchange_and_the_next_packet_frees_its_reply(swarm):
    a1, b2 = await quiet_nodes(swarm)
    assert await a1.initiator.exchange(b2.id) is Attempt.MIXED
    assert a1.state.x[0] == b2.state.x[0] == 0.5
    assert outcomes(swarm, "a1") == [("initiator", "flow")]
    assert outcomes(swarm, "b2") == [("responder", "flow")]
    assert a1.state.times.of(b2.id).whole.mean_s > 0
    assert len(b2.state.reply_cache) == 1
    await a1.initiator.exchange(b2.id)
    assert len(b2.state.reply_cache) == 1


@pytest.mark.parametrize(
    ("count", "setting", "is_called", "mixes"),
    [
        (2, 2, False, 2),
        (2, 2, True, 2),
        (3, "auto", False, 2),
        (2, "auto", False, 1),
        (2, "auto", True, 0),
    ],
)
@virtual
async def test_a_cycle_is_followed_by_its_number_of_exchanges(
    swarm, count, setting, is_called, mixes
):
    a1, b2, *_ = await quiet_nodes(swarm, count, gossip={"exchanges_per_cycle": setting})
    await a1.initiator.after_cycle({b2.id} if is_called else set())
    assert a1.state.mixes == mixes


@virtual
async def test_a_peer_that_is_always_busy_gets_two_tries_for_each_exchange(swarm):
    a1, b2 = await quiet_nodes(swarm, gossip={"exchanges_per_cycle": 2})
    override_reply(b2, Exchange, Busy(0.0))
    await a1.initiator.after_cycle()
    assert len(outcomes(swarm, "b2")) == 4


@pytest.mark.parametrize(
    ("reply", "pause_s"),
    [
        (Busy(3.0), 3),
        (Busy(1e6), 60),
        (Refused(Reason.SUSPENDED, ""), 30),
        (Refused(Reason.DISTANCE, ""), 1),
    ],
)
@virtual
async def test_a_peer_that_declines_is_left_alone_for_a_while(swarm, reply, pause_s):
    a1, b2 = await quiet_nodes(swarm)
    override_reply(b2, Exchange, reply)
    assert await a1.initiator.exchange(b2.id) is Attempt.NOTHING
    await asyncio.sleep(pause_s - 0.1)
    assert a1.initiator.pick() is None
    await asyncio.sleep(0.2)
    assert a1.initiator.pick() == b2.id


@virtual
async def test_a_peer_that_refuses_parts_gets_whole_models(swarm):
    a1, b2 = await quiet_nodes(swarm)
    override_reply(b2, Exchange, Refused(Reason.PARTIAL, ""))
    await a1.initiator.exchange(b2.id)
    assert a1.state.link_policy.needs_whole(b2.id)


@virtual
async def test_a_suspect_stays_a_neighbour_but_is_not_picked(swarm):
    a1, b2 = await quiet_nodes(swarm)
    assert a1.initiator.pick() == b2.id
    a1.members.on_rumours([Rumour(b2.id, (), Status.SUSPECT, 1)], "c3", a1.clock())
    assert (a1.initiator.neighbours(), a1.initiator.pick()) == ((b2.id,), None)


@virtual
async def test_a_slow_exchange_frees_its_slot_but_its_peer_is_not_asked_again(swarm):
    a1, b2 = await quiet_nodes(swarm)
    await a1.initiator.exchange(b2.id)
    a1.state.open(b2.id, a1.clock())
    a1.initiator.detach_slow_exchanges()
    assert a1.state.open_exchanges.in_flight
    await asyncio.sleep(1)
    assert not a1.state.open_exchanges.in_flight
    assert a1.initiator.pick() is None


@virtual
async def test_a_request_that_was_never_sent_needs_no_query(swarm):
    a1, b2 = await quiet_nodes(swarm, around=Faulty)
    a1.transport.kinds, a1.transport.error, a1.transport.arrives = Exchange, PeerUnreachable, False
    assert await a1.initiator.exchange(b2.id) is Attempt.UNREACHABLE
    assert (len(a1.state.open_exchanges), a1.initiator.pick()) == (0, None)
    assert a1.members.due <= a1.clock(), "the peer is probed at once"


@pytest.mark.parametrize("stops", [False, True])
@virtual
async def test_a_lost_flow_is_fetched_again_also_before_the_last_checkpoint(swarm, stops):
    a1, b2 = await quiet_nodes(swarm, around=Faulty)
    a1.transport.kinds = Exchange
    await a1.initiator.exchange(b2.id)
    assert (a1.state.x[0], b2.state.x[0]) == (0.0, 0.5)
    await (swarm.stop("a1") if stops else asyncio.sleep(1))
    assert (swarm.memories["a1"].saved[-1].weights if stops else a1.state.x)[0] == 0.5
    assert outcomes(swarm, "a1") == [("initiator", "timeout"), ("initiator", "flow")]


@virtual
async def test_a_flow_is_fetched_again_after_an_exception(swarm):
    a1, b2 = await quiet_nodes(swarm, around=Faulty)
    a1.transport.kinds, a1.transport.error = Exchange, RuntimeError
    with pytest.raises(RuntimeError, match="injected"):
        await a1.initiator.exchange(b2.id)
    await asyncio.sleep(1)
    assert (a1.state.x[0], a1.initiator.pick()) == (0.5, None)


@virtual
async def test_unanswered_queries_back_off_until_the_exchange_is_reported_as_lost(swarm):
    gossip = {"dedup_window_s": 12, "exchange_timeout_s": 1}
    a1, b2 = await quiet_nodes(swarm, around=Faulty, gossip=gossip)
    a1.transport.kinds = Exchange | QueryOutcome
    await a1.initiator.exchange(b2.id)
    await asyncio.sleep(14)
    assert 4 <= a1.transport.failures <= 8
    assert swarm.details("a1", "unresolved") == [f"exchange 0 with {b2.id}"]


@virtual
async def test_one_exchange_is_never_queried_twice_at_a_time(swarm):
    a1, b2 = await quiet_nodes(swarm, around=Faulty)
    a1.transport.kinds = QueryOutcome
    exchange = a1.state.open(b2.id, a1.clock())
    await asyncio.gather(a1.initiator.resolve(exchange), a1.initiator.resolve(exchange))
    assert a1.transport.failures == 1


@virtual
async def test_parts_take_turns_until_the_whole_model_is_averaged(swarm):
    a1, b2 = await quiet_nodes(swarm, size=8192, gossip={"codec": "float32", "part": 0.25})
    await b2.initiator.exchange(a1.id)
    assert set(a1.state.x) == {0.0, 0.5}
    for _ in range(3):
        await b2.initiator.exchange(a1.id)
    assert set(a1.state.x) == set(b2.state.x) == {0.5}


@virtual
async def test_a_large_flow_is_acknowledged_without_waiting_for_the_next_probe(swarm):
    config = {"gossip": {"codec": "float32", "part": 1.0}, "membership": {"probe_interval_s": 600}}
    a1, b2 = await quiet_nodes(swarm, size=300_000, **config)
    await b2.initiator.exchange(a1.id)
    assert a1.state.reply_cache.nbytes > 1 << 20
    await asyncio.sleep(0.1)
    assert a1.state.reply_cache.nbytes == 0


@virtual
async def test_each_part_acknowledges_the_one_before_it(swarm, monkeypatch):
    monkeypatch.setattr("p2pfl.gossip.exchange.initiator.PART_VALUES", 300_032)
    config = {"gossip": {"codec": "float32", "part": 1.0}, "membership": {"probe_interval_s": 600}}
    a1, b2 = await quiet_nodes(swarm, size=900_000, around=Faulty, **config)
    b2.transport.kinds = Probe
    await b2.initiator.exchange(a1.id)
    assert (a1.state.mixes, b2.transport.failures) == (3, 0)
    assert a1.state.reply_cache.nbytes < 2 * 4 * 300_000


@virtual(latency_s=0.0005)
async def test_the_whole_model_follows_a_first_part_that_finds_the_line_fast(swarm):
    models = [np.full(300_000, value, np.float32) for value in (0, 2)]
    node, peer = swarm.start_all_averaging(models, train={"cycle_min_s": 1000})
    await asyncio.sleep(2)
    assert node.progress.cycles_of_run == 1
    assert np.abs(node.state.x - peer.state.x).max() < 1.5
