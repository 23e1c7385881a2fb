"""The simulated network: delivery, timing, duplication and errors."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
import pytest

from p2pfl.core.codecs import CODECS, Bytes, encode
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import (
    Ack,
    Exchange,
    Flow,
    Packet,
    Probe,
    Reason,
    Refused,
    Rumour,
    Status,
)
from p2pfl.errors import PeerTimeout, PeerUnreachable, WireError
from p2pfl.ports import HandlerResult, PeerAnnouncement, Relay, Response
from p2pfl.sim.faults import Conditions
from p2pfl.sim.loop import HostContext, VirtualLoop, run
from p2pfl.sim.network import FORWARD_S, LATE_LATENCIES, MemoryTransport, Network
from tests.node.swarm import in_virtual_time
from tests.sim import link_faults

A, B, C = "10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"
SIZE = 100


def packet(body: Any, sender: str = "aaaaaaaa", **fields: Any) -> Packet:
    return Packet("swarm", "0123456789abcdef", sender, A, 1, body, **fields)


def exchange(size: int = SIZE, codec: str = "float32", seq: int = 0) -> Exchange:
    payload = encode(codec, np.arange(size, dtype=np.float32), np.random.default_rng(0))
    return Exchange(seq, 10, 10, 1, 0.0, 0.0, 0.5, payload)


@dataclass
class Service:
    """Replies to every request, and records it with its time."""

    node: str = "bbbbbbbb"
    refuses: Packet | None = None
    forwards_to: str | None = None
    received: list[tuple[float, Packet]] = field(default_factory=list)
    faults: list[Exception] = field(default_factory=list)
    finalized: int = 0

    def admit(self, packet: Packet) -> Packet | None:
        return self.refuses

    @contextmanager
    def room(self, nbytes: int) -> Iterator[Bytes]:
        yield np.empty(nbytes, np.uint8)

    def handle(self, request: Packet) -> HandlerResult:
        self.received.append((now(), request))
        if self.forwards_to is not None:
            return Relay(self.forwards_to, packet(Probe(), self.node))
        if isinstance(request.body, Exchange):
            flow = Flow(request.body.seq, 10, 0.5, 0.0, request.body.payload)
            return Response(packet(flow, self.node), Mixing(flow.payload, finalize=self._ended))
        return Response(packet(Ack(1, 2), self.node))

    def _ended(self, _: bool) -> None:
        self.finalized += 1

    needs_whole_payload = False

    def on_malformed(self, address: str, error: Exception, sender: str = "") -> None:
        self.faults.append(error)

    def status(self) -> dict[str, Any]:
        return {}

    @property
    def times(self) -> list[float]:
        return [at for at, _ in self.received]


def now() -> float:
    return asyncio.get_running_loop().time()


class Net:
    """Hosts at A, B and C; B and C answer."""

    def __init__(self, **conditions: Any) -> None:
        self.network = Network(np.random.default_rng(1), Conditions(**conditions))
        self.hosts = {address: HostContext(address) for address in (A, B, C)}
        self.services = {B: Service(), C: Service("cccccccc")}
        self.transports = {a: self.network.attach(a, host) for a, host in self.hosts.items()}

    def __getitem__(self, address: str) -> MemoryTransport:
        return self.transports[address]

    @property
    def b(self) -> Service:
        return self.services[B]

    def play(self, script: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        async def main() -> Any:
            async with self[B].serve(self.services[B]), self[C].serve(self.services[C]):
                return await script()

        return run(main())

    async def send(self, body: Any = None, to: str = B, timeout_s: float = 10.0) -> Packet:
        async with asyncio.timeout(timeout_s):
            return await self[A].request(to, packet(Probe() if body is None else body))

    async def round_trip_s(self, *args: Any, **options: Any) -> float:
        began = now()
        await self.send(*args, **options)
        return now() - began

    async def lost(self, *args: Any) -> bool:
        try:
            await self.send(*args)
        except TimeoutError:
            return True
        return False

    async def many(self, count: int, timeout_s: float = 10.0) -> list[Any]:
        """Send concurrent requests; return the replies, None for a timeout."""

        async def one(number: int) -> Any:
            try:
                return await self.send(exchange(4, seq=number), timeout_s=timeout_s)
            except TimeoutError:
                return None

        return list(await asyncio.gather(*(one(number) for number in range(count))))


on_network = partial(in_virtual_time, Net)


# --- latency and loss ----------------------------------------------------------------------------


@on_network(latency_s=0.01)
async def test_a_request_takes_one_latency_and_its_reply_another(net: Net) -> None:
    assert await net.round_trip_s() == pytest.approx(0.02)
    assert net.b.times == [pytest.approx(0.01)]


@on_network(latency_s=0.01)
async def test_a_hosts_own_latency_counts_and_of_two_the_larger(net: Net) -> None:
    net[B].latency_s = 0.1
    assert await net.round_trip_s() == pytest.approx(0.2)
    net[A].latency_s = 0.3
    assert await net.round_trip_s() == pytest.approx(0.6)
    net[A].latency_s = 0.001
    assert await net.round_trip_s(to=C) == pytest.approx(0.002), (
        "a fast host is faster than the rest"
    )


@on_network(latency_s=0.01, latency_sigma=0.5, fifo=False)
async def test_latency_is_lognormal_about_its_median(net: Net) -> None:
    await net.many(1000)
    logs = np.log(net.b.times)
    assert np.exp(np.median(logs)) == pytest.approx(0.01, rel=0.05)
    assert logs.std() == pytest.approx(0.5, rel=0.08)


@on_network(loss_probability=0.3)
async def test_loss_is_silent_and_applies_in_both_directions(net: Net) -> None:
    replies = await net.many(1000)
    arrived = len(net.b.received)
    assert arrived == pytest.approx(700, abs=45)
    assert sum(a is not None for a in replies) == pytest.approx(490, abs=50)


# --- order ---------------------------------------------------------------------------------------


def seqs(net: Net) -> list[int]:
    return [request.body.seq for _, request in net.b.received]


@on_network(latency_sigma=1.0)
async def test_messages_between_two_hosts_do_not_overtake_each_other(net: Net) -> None:
    await net.many(200)
    assert seqs(net) == list(range(200))


@on_network(latency_s=0.01, reorder_probability=0.2)
async def test_a_reordered_message_is_late_by_up_to_ten_latencies_and_overtaken(net: Net) -> None:
    await net.many(200)
    found = seqs(net)
    assert sorted(found) == list(range(200))
    late = [at for at in net.b.times if at > 0.01 + 1e-9]
    assert 15 < len(late) < 70
    assert max(late) <= 0.01 * (1 + LATE_LATENCIES)
    in_time = [seq for seq, at in zip(found, net.b.times, strict=True) if at <= 0.01 + 1e-9]
    assert in_time == sorted(in_time), "the others keep their order"


# --- duplication and corruption ------------------------------------------------------------------


@on_network(duplicate_probability=0.5)
async def test_a_duplicated_request_is_handled_twice_and_returns_one_reply(
    net: Net,
) -> None:
    replies = await net.many(200)
    assert all(isinstance(reply.body, Flow) for reply in replies)
    times = Counter(seqs(net))
    assert set(times) == set(range(200))
    assert set(times.values()) == {1, 2}
    assert sum(times.values()) == pytest.approx(300, abs=35)
    assert net.b.finalized == len(net.b.received)


@on_network(corrupt_probability=0.5)
async def test_a_flipped_byte_is_detected_or_changes_the_payload(net: Net) -> None:
    ends: Counter[str] = Counter()
    for number in range(600):
        try:
            reply = await net.send(exchange(8, seq=number))
            ends[type(reply.body).__name__] += 1
        except (PeerTimeout, WireError) as error:
            ends[type(error).__name__] += 1
    assert net.b.faults
    assert all(isinstance(error, WireError) for error in net.b.faults)
    assert ends["PeerTimeout"] == len(net.b.faults), "a broken request breaks the connection"
    assert ends["WireError"] > 0, "the initiator detects a corrupt reply"
    models = [
        request.body.payload.values() for _, request in net.b.received if len(request.rumours) == 0
    ]
    sent = np.arange(8, dtype=np.float32)
    assert any(not np.array_equal(values, sent) for values in models), "some flips go unnoticed"


@on_network
async def test_the_responder_may_write_over_the_request_and_the_initiator_keeps_its_own(
    net: Net,
) -> None:
    mine = exchange()
    reply = await net.send(mine)
    reply.body.payload.data[:] = 0  # type: ignore[union-attr]
    assert np.array_equal(mine.payload.values(), np.arange(SIZE, dtype=np.float32))


def test_one_message_in_a_hundred_really_goes_through_the_wire() -> None:
    net = Net()

    async def script() -> None:
        net.b.node = "no hex digits"  # the wire would not take it
        for number in range(120):
            await net.send()
            net.network.messages += number % 3

    with pytest.raises(WireError, match="sender is 'no hex digits'"):
        net.play(script)


# --- sizes ---------------------------------------------------------------------------------------


RUMOURS = (Rumour("cccccccc", (C,), Status.SUSPECT, 3, 1, 7),)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("size", [1, 256, 1000])
@on_network
async def test_traffic_is_the_wires_bytes_of_the_same_packets(
    net: Net, codec: str, size: int
) -> None:
    request = packet(exchange(size, codec), rumours=RUMOURS, floor=300)
    reply = await net[A].request(B, request)
    sent, back = len(wire.encode(request)), len(wire.encode(reply))
    assert (net[A].traffic.bytes_out, net[A].traffic.bytes_in) == (sent, back)
    assert (net[B].traffic.bytes_in, net[B].traffic.bytes_out) == (sent, back)
    assert (net[A].messages, net[B].messages, net.network.messages) == (1, 1, 2)


@on_network
async def test_a_refusal_counts_as_the_bytes_of_its_header(net: Net) -> None:
    net.b.refuses = packet(Refused(Reason.SWARM, "other swarm"), "bbbbbbbb")
    reply = await net.send(exchange())
    assert isinstance(reply.body, Refused)
    assert net.b.received == [], "it was refused before it was read"
    assert net[B].traffic.bytes_out == len(wire.encode(reply))


# --- bandwidth -----------------------------------------------------------------------------------


@on_network(latency_s=0.01)
async def test_bandwidth_adds_the_time_of_the_bytes_to_the_latency(net: Net) -> None:
    net[A].up_bytes_per_s = 1000.0
    nbytes = len(wire.encode(packet(exchange())))
    assert await net.round_trip_s(exchange()) == pytest.approx(nbytes / 1000 + 0.02, abs=1e-8)


# --- unavailable hosts ---------------------------------------------------------------------------


@on_network(latency_s=0.01)
async def test_a_closed_port_refuses_after_a_round_trip(net: Net) -> None:
    began = now()
    with pytest.raises(PeerUnreachable, match="refuses connections"):
        await net[B].request(A, packet(Probe()))
    assert now() - began == pytest.approx(0.02)


@on_network(latency_s=0.01)
async def test_a_kill_aborts_requests_in_flight(net: Net) -> None:
    def kill() -> None:
        net[B].is_unplugged = True

    asyncio.get_running_loop().call_later(0.005, kill)
    with pytest.raises(PeerTimeout, match="aborted"):
        await net.send()
    assert net.b.received == []
    with pytest.raises(PeerUnreachable, match="refuses"):
        await net.send()
    with pytest.raises(PeerUnreachable, match="no route"):
        await net[B].request(C, packet(Probe()))


@on_network(latency_s=0.01)
async def test_a_restart_aborts_requests_to_the_earlier_incarnation(
    net: Net,
) -> None:
    later = Service()

    def restart() -> None:
        net[B].is_unplugged = True
        net.transports[B] = net.network.attach(B, net.hosts[B])
        net[B].service = later

    asyncio.get_running_loop().call_later(0.005, restart)
    with pytest.raises(PeerTimeout, match="aborted"):
        await net.send()
    assert later.received == []
    await net.send()
    assert len(later.received) == 1


@on_network(latency_s=0.01)
async def test_a_sleeping_host_loses_messages_and_a_paused_one_gets_them_late(
    net: Net,
) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    net[B].is_asleep = True
    assert await net.lost()
    net[B].is_asleep = False
    loop.pause(net.hosts[B])
    began = now()
    loop.call_later(3.0, loop.resume, net.hosts[B])
    assert await net.round_trip_s() == pytest.approx(3.01)
    assert net.b.times == [began + 3.0]


# --- link faults ---------------------------------------------------------------------------------


@on_network
async def test_a_one_way_cut_delivers_the_request_and_drops_the_reply(net: Net) -> None:
    link_faults.cut(net.network.links, [B], [A])
    assert await net.lost()
    assert len(net.b.received) == 1


@on_network(latency_s=0.01)
async def test_held_messages_wait_and_then_all_arrive_in_order(net: Net) -> None:
    held = link_faults.hold(net.network.links, [A], [B])
    loop = asyncio.get_running_loop()
    loop.call_later(5.0, net.network.links.repair, held)
    replies = await net.many(10)
    assert all(reply is not None for reply in replies)
    assert net.b.times == [pytest.approx(5.01)] * 10
    assert seqs(net) == list(range(10))


# --- relays and discovery ------------------------------------------------------------------------


@on_network(latency_s=0.01)
async def test_a_relay_forwards_the_probe_and_its_reply(net: Net) -> None:
    net.b.forwards_to = C
    began = now()
    reply = await net.send(Probe("cccccccc"))
    assert (reply.sender, reply.body) == ("cccccccc", Ack(1, 2))
    assert now() - began == pytest.approx(0.04)


@on_network(latency_s=0.01)
async def test_a_relay_reports_a_timeout_as_unreachable(net: Net) -> None:
    net.b.forwards_to = C
    link_faults.cut(net.network.links, [B], [C])
    began = now()
    reply = await net.send(Probe("cccccccc"))
    assert isinstance(reply.body, Refused)
    assert reply.body.reason is Reason.UNREACHABLE
    assert now() - began == pytest.approx(0.02 + FORWARD_S)


@pytest.mark.parametrize("to", ["10.9.9.9:1", A])
@on_network
async def test_a_relay_reports_a_failed_connection_as_unreachable(net: Net, to: str) -> None:
    net.b.forwards_to = to
    reply = await net.send(Probe("cccccccc"))
    assert isinstance(reply.body, Refused)
    assert reply.body.reason is Reason.UNREACHABLE


def _seen(sees: int | None, count: int = 10) -> list[list[str]]:
    network = Network(np.random.default_rng(1), Conditions(sees=sees))
    found: list[list[str]] = [[] for _ in range(count)]

    async def watch(place: int) -> None:
        announcement = PeerAnnouncement((f"10.0.0.{place}:1",), f"{place:08x}")
        async for seen in network.announce(announcement):
            found[place].append(seen.addresses[0])

    async def main() -> None:
        async with asyncio.TaskGroup() as tasks:
            watching = []
            for place in range(count):
                watching.append(tasks.create_task(watch(place)))
                await asyncio.sleep(0.1)
            for task in watching:
                task.cancel()

    run(main())
    return found


def test_discovery_announces_all_nodes_unless_it_is_limited() -> None:
    assert [len(seen) for seen in _seen(None)] == [9] * 10
    found = _seen(2)
    assert [len(seen) for seen in found] == [0, 1] + [2] * 8
    assert all(len(set(seen)) == len(seen) for seen in found)
