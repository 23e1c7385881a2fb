"""What becomes of a request's failure, of its reply, and of what a packet's header says."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.codecs import encode
from p2pfl.core.events import Outcome
from p2pfl.core.limits import FREE_PER_ADDRESS
from p2pfl.core.links.cpu_load import Load
from p2pfl.core.wire.messages import Ack, Cancelled, Probe, Pull, Reason, Refused, Revocation
from p2pfl.errors import (
    PeerError,
    PeerForeign,
    PeerGone,
    PeerTimeout,
    PeerUntimely,
    UnknownMessageError,
    VersionError,
    WireError,
)
from p2pfl.node.peers.rpc import ANOTHER_NODE
from tests.node.quiet import cut, quiet_nodes
from tests.node.swarm import CountingTransport, override_reply, virtual

ELSEWHERE = "10.9.9.9:1"


def faults(node, peer):
    return dict(node.recorder.counters.by_peer.get(peer.id, {}))


def is_penalised(node, peer):
    return node.trust.reputation.points(peer.id, node.clock()) > 0


@pytest.mark.parametrize(
    ("error", "failure", "reason"),
    [
        (PeerGone, Outcome.UNREACHABLE, Reason.UNREACHABLE),
        (PeerForeign, Outcome.UNREACHABLE, Reason.KEY),
        (PeerUntimely, Outcome.UNREACHABLE, Reason.CLOCK),
        (PeerTimeout, Outcome.TIMEOUT, Reason.UNREACHABLE),
        (UnknownMessageError, Outcome.MALFORMED, Reason.UNREACHABLE),
        (VersionError, Outcome.WIRE, Reason.VERSION),
        (WireError, Outcome.WIRE, Reason.UNREACHABLE),
        (PeerError, Outcome.ERROR, Reason.UNREACHABLE),
    ],
)
@virtual
async def test_every_failure_is_counted_and_only_bad_bytes_cost_reputation(
    swarm, error, failure, reason
):
    async def fail(*_):
        raise error("why")

    a1, b2 = await quiet_nodes(swarm, around=CountingTransport)
    a1.transport.request = fail
    result = await a1.rpc.call(b2.id, Probe())
    assert (result.failure, result.reason, result.detail) == (failure, reason, "why")
    assert result.is_gone == (error is PeerGone)
    assert sum(faults(a1, b2).values()) == 1
    assert is_penalised(a1, b2) == (failure is Outcome.WIRE)


@virtual
async def test_a_request_ends_at_its_timeout(swarm):
    a1, b2 = await quiet_nodes(swarm)
    cut(swarm, b2, a1)
    result = await a1.rpc.call(b2.id, Probe(), 0.3)
    assert (result.failure, result.seconds) == (Outcome.TIMEOUT, pytest.approx(0.3))


@virtual
async def test_the_next_address_is_tried_where_another_node_answers(swarm):
    a1, b2, c3 = await quiet_nodes(swarm, 3)
    a1.members.prefer(b2.id, c3.transport.address)
    assert (await a1.rpc.call(b2.id, Probe())).failure is Outcome.UNREACHABLE
    assert (faults(a1, b2), is_penalised(a1, b2)) == ({ANOTHER_NODE: 1}, False)
    assert isinstance((await a1.rpc.call(b2.id, Probe())).body, Ack)


@virtual
async def test_a_reply_of_the_wrong_type_counts_as_none(swarm):
    a1, b2 = await quiet_nodes(swarm)
    override_reply(b2, Pull, Cancelled(0))
    begun = []
    result = await a1.rpc.call(b2.id, Pull(), begin=begun.append)
    assert (result.packet, result.failure, begun) == (None, Outcome.MALFORMED, [])
    assert is_penalised(a1, b2)


@virtual
async def test_a_model_of_the_wrong_size_is_not_handed_on(swarm):
    a1, b2 = await quiet_nodes(swarm)
    begun = []
    model = (await a1.rpc.call(b2.id, Pull(), begin=begun.append)).body
    short = encode("float32", np.ones(3, np.float32), np.random.default_rng(0))
    override_reply(b2, Pull, replace(model, payload=short))
    assert (await a1.rpc.call(b2.id, Pull(), begin=begun.append)).failure is Outcome.MISFIT
    assert (len(begun), faults(a1, b2)) == (1, {Reason.SHAPE: 1})


@pytest.mark.parametrize("body", [Ack(0, 0), Refused(Reason.SWARM, "")])
@virtual
async def test_a_reply_from_another_swarm_is_listed_and_its_header_ignored(swarm, body):
    a1, b2 = await quiet_nodes(swarm)
    override_reply(b2, Probe, body, swarm="kitchen", own_steps=5000)
    assert (await a1.rpc.call(b2.id, Probe())).failure is Outcome.REFUSED
    assert a1.incompatible.others[b2.transport.address].reason is Reason.SWARM
    assert a1.members.steps_of(b2.id) == 1000


@pytest.mark.parametrize("is_named", [True, False])
@virtual
async def test_a_revoked_peer_is_not_called_and_not_heard(swarm, is_named):
    a1, b2 = await quiet_nodes(swarm, around=CountingTransport)
    a1.trust.deny(Revocation(b2.id, 0, b""))
    a1.transport.requests.clear()
    packet = a1.rpc.packet(Probe(), b2.id if is_named else None)
    assert (await a1.rpc.send(b2.transport.address, packet, 1.0)).packet is None
    assert a1.transport.requests.total() == (0 if is_named else 1)


@virtual
async def test_only_an_address_that_never_replied_is_backed_off(swarm):
    a1, b2 = await quiet_nodes(swarm, around=CountingTransport)
    for _ in range(40):
        await a1.rpc.send(ELSEWHERE, a1.rpc.packet(Probe(), None), 0.001)
    assert a1.transport.requests[ELSEWHERE] == FREE_PER_ADDRESS
    for _ in range(40):
        assert (await a1.rpc.send(b2.transport.address, a1.rpc.packet(Probe(), None), 1)).packet


@virtual(latency_s=0.05)
async def test_a_link_learns_its_latency_and_the_limits_that_its_peer_states(swarm):
    a1, b2 = await quiet_nodes(swarm)
    override_reply(b2, Probe, Ack(0, 0), rate_limit=7000, bandwidth=9000)
    await a1.rpc.call(b2.id, Probe())
    link = a1.state.times.of(b2.id)
    assert link.latency_s == pytest.approx(0.1, rel=0.3)
    assert (link.rate_limit, link.claimed_bandwidth) == (7000, 9000)


@virtual
async def test_a_flow_tells_how_busy_its_processor_is(swarm):
    a1, b2 = await quiet_nodes(swarm)
    b2.state.link_policy.meter.load = Load(0.0, 4.0)
    await a1.initiator.exchange(b2.id)
    assert a1.state.times.of(b2.id).load.slowdown == 4


@virtual
async def test_a_member_of_another_run_is_probed_but_no_weights_pass(swarm):
    a1, b2 = await quiet_nodes(swarm)
    a1.rpc.is_of_other_run = {b2.id}.__contains__
    await asyncio.gather(a1.initiator.after_cycle(), b2.initiator.after_cycle())
    assert swarm.vectors()[:, 0].tolist() == [0, 1]
    assert isinstance((await b2.rpc.call(a1.id, Pull())).body, Refused)
    assert isinstance((await b2.rpc.call(a1.id, Probe())).body, Ack)


@virtual
async def test_a_reply_shows_that_its_sender_can_be_called(swarm):
    a1, b2 = await quiet_nodes(swarm)
    a1.peers.reachability.outbound_only[b2.id] = None
    await a1.rpc.call(b2.id, Probe())
    assert a1.id in b2.peers.reachability.hosts, "the request said that it could not"
    assert a1.peers.reachability.cannot_be_called() == set()
    assert a1.peers.last_addresses == {b2.id: b2.transport.address}


@virtual
async def test_a_peer_that_still_learns_keeps_a_node_from_resting(swarm):
    a1, _ = await quiet_nodes(swarm)
    a1.rest.is_learning = False
    await asyncio.sleep(30)
    assert a1.rest.quiet_s(a1.clock()) < 15
