"""A node that did not run judges nobody, and still finds a true NAT or a slow line."""

import asyncio
from contextvars import copy_context
from dataclasses import dataclass

import pytest

from p2pfl.core.wire.messages import Probe
from p2pfl.errors import PeerTimeout
from p2pfl.runtime.work import STALLED_S
from p2pfl.sim.loop import HOST, compute
from tests.node.sites import GOAL, Private, false_alarms, row, start_site
from tests.node.stalls import stall, stalling
from tests.node.swarm import FAST, Quadratic, TransportProxy, targets, virtual

BRIEF = {"cycle_min_s": 0.2, "steps_max": 2}


def context_of(node):
    return node.transport.context


async def seen(read, seconds):
    """Return all values that a function has during so long."""
    found = set()
    for _ in range(round(seconds / 0.25)):
        await asyncio.sleep(0.25)
        found.add(read())
    return found


# --- peers ---------------------------------------------------------------------------------------


@dataclass
class Laborious(TransportProxy):
    """Needs its processor for each request, as a real transport does."""

    async def request(self, *args):
        await compute(0.02)
        return await self.inner.request(*args)


@virtual(latency_s=0.001)
async def test_a_starved_node_suspects_no_healthy_peer(swarm):
    swarm.start("a1", Quadratic(GOAL))
    starved = swarm.start("b2", Quadratic(GOAL), around=Laborious)
    await asyncio.sleep(3)
    async with stalling(context_of(starved), 0.4, 0.003):
        await asyncio.sleep(30)
    assert not false_alarms(swarm, "b2", since=0)
    assert not starved.recorder.counters.by_peer


@virtual(latency_s=0.001)
async def test_a_node_that_is_often_late_still_finds_that_a_peer_is_dead(swarm):
    gone, late = swarm.start_all(2, Quadratic(GOAL))
    await asyncio.sleep(3)
    async with stalling(context_of(late), 0.4, 0.4):
        gone.transport.is_asleep = gone.transport.is_unplugged = True
        await asyncio.sleep(60)
    assert row(late, gone)["status"] == "dead"


@pytest.mark.parametrize(("stall_s", "seconds"), [(0, 1), (3, 4), (60, 60.5)])
@virtual(latency_s=0.001)
async def test_a_request_times_out_by_the_time_that_the_node_has_run(swarm, stall_s, seconds):
    gone, late = swarm.start_all(2, Quadratic(GOAL))
    await asyncio.sleep(3)
    gone.transport.is_asleep = True
    STALLED_S.set(lambda: late.lateness.stalled_s(late.clock()))
    async with asyncio.TaskGroup() as group:
        context = copy_context()
        context.run(HOST.set, context_of(late))
        call = group.create_task(late.rpc.call(gone.id, Probe(), 1.0), context=context)
        await asyncio.sleep(0.5)
        await stall(context_of(late), stall_s)
    assert call.result().seconds == pytest.approx(seconds, abs=0.21)


@dataclass
class Unanswered(TransportProxy):
    """Its connections are taken, but it gets no reply until `is_through`."""

    is_through: bool = False

    async def request(self, address, *args):
        if not self.is_through:
            raise PeerTimeout(f"{address} broke off")
        return await self.inner.request(address, *args)


@pytest.mark.extended
@virtual(latency_s=0.001)
async def test_backing_off_from_requests_that_were_only_late_proves_no_nat(swarm):
    peer = swarm.start("a1", Quadratic(GOAL), train=FAST)
    late = swarm.start("b2", Quadratic(GOAL), train=FAST, around=Unanswered)
    assert await seen(lambda: bool(late.peers.reachability.outbound_only), 40) == {False}
    late.transport.is_through = True
    await asyncio.sleep(20)
    assert row(late, peer)["reach"] == ""
    assert late.recorder.counters.initiator["flow"]


@pytest.mark.parametrize(("stall_s", "run_s"), [(0.5, 2), (3, 5), (0.4, 0.1)])
@virtual(latency_s=0.001)
async def test_a_late_node_finds_a_true_nat(swarm, stall_s, run_s):
    late = swarm.start("a1", Quadratic(GOAL))
    async with stalling(context_of(late), stall_s, run_s):
        site = start_site(swarm, "b2")
        await asyncio.sleep(20)
    assert row(late, site)["reach"] == "outbound-only"
    assert row(site, late)["reach"] == "cannot call us"


# --- links ---------------------------------------------------------------------------------------


def start_pair(swarm, bytes_per_s=None):
    def limited(transport):
        transport.up_bytes_per_s = transport.down_bytes_per_s = bytes_per_s
        return transport

    one, other = (Quadratic(target, 0.02) for target in targets(2, 20_000))
    return swarm.start("a1", one, train=BRIEF), swarm.start(
        "b2", other, train=BRIEF, around=limited
    )


@pytest.mark.parametrize(("stall_s", "run_s"), [(3, 0.1), (3, 5)])
@virtual(latency_s=0.001)
async def test_stalls_at_either_end_are_no_slow_line(swarm, stall_s, run_s):
    healthy, late = start_pair(swarm)
    await asyncio.sleep(2)
    async with stalling(context_of(late), stall_s, run_s):
        await asyncio.sleep(5)
        links = await seen(lambda: row(healthy, late)["link"] + row(late, healthy)["link"], 30)
    assert links == {""}
    assert min(healthy.state.times.rate(late.id), late.state.times.rate(healthy.id)) > 10e6


@pytest.mark.parametrize(("stall_s", "run_s"), [(0.5, 3), (3, 5), (0.1, 0.05)])
@virtual(latency_s=0.001)
async def test_both_ends_find_a_slow_line_although_one_is_late(swarm, stall_s, run_s):
    healthy, late = start_pair(swarm, 20e3)
    async with stalling(context_of(late), stall_s, run_s):
        await asyncio.sleep(30)
    for node, peer in (healthy, late), (late, healthy):
        assert row(node, peer)["link"].startswith("near")
        assert 5e3 < node.state.times.rate(peer.id) < 40e3


@pytest.mark.parametrize("is_private", [False, True])
@virtual(latency_s=0.001)
async def test_only_a_node_without_privacy_tells_of_its_stalls(swarm, is_private):
    privacy = {"epsilon": 8, "steps": 1000}
    peer, late = (
        swarm.start(name, Private(privacy), privacy=privacy)
        if is_private
        else swarm.start(name, Quadratic(GOAL))
        for name in ("a1", "b2")
    )
    await asyncio.sleep(3)
    await stall(context_of(late), 1)
    assert ("stalls" in late.rpc.packet(Probe(), to=peer.id).extensions) != is_private


# --- cycles --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("is_computing", "steps"), [(False, range(10, 21)), (True, [1])])
@virtual
async def test_stalls_shorten_cycles_only_if_the_steps_cause_them(swarm, is_computing, steps):
    node = swarm.start("a1", Quadratic(GOAL), train=FAST, step_s=0.005)
    if is_computing:  # each reading is 0.4 s after the previous one
        readings = iter(range(10**6))
        node.trainer.cpu_clock = lambda: 0.4 * next(readings)
    await asyncio.sleep(1)
    async with stalling(context_of(node), 0.4, 0.003):
        await asyncio.sleep(20)
    assert node.state.cycle_steps in steps
