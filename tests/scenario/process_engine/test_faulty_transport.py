"""Network fault injection over an otherwise lossless transport."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest

from p2pfl.core.codecs import Bytes, encode
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Exchange, Packet, Probe
from p2pfl.errors import PeerTimeout
from p2pfl.lan.addresses import join
from p2pfl.ports import Service, Traffic
from p2pfl.scenario.process_engine.faulty_transport import (
    HOST,
    FaultyNetwork,
    FaultyTransport,
    free_ports,
)
from p2pfl.sim.loop import run
from tests.sim import link_faults

NAMES = ("n1", "n2", "n3")
SHORT_TIMEOUT_S = 0.3
"""How long to wait for a reply that may be lost."""
DELIVERY_TIMEOUT_S = 60.0


def now() -> float:
    return asyncio.get_running_loop().time()


def packet(values: int = 0) -> Packet:
    """A request with a model of this size."""
    body: Any = Probe()
    if values:
        weights = np.random.default_rng(0).standard_normal(values).astype(np.float32)
        payload = encode("float32", weights, np.random.default_rng(0))
        body = Exchange(1, 10, 10, 10, 0.0, 0.0, 0.5, payload)
    return Packet("r", "0123456789abcdef", "ab" * 8, "127.0.0.1:1", 1, body)


@dataclass
class Echo:
    """A lossless transport that echoes every request."""

    address: str
    received: dict[str, list[Packet]]
    traffic: Traffic = field(default_factory=Traffic)
    authenticates: bool = False

    @asynccontextmanager
    async def serve(self, service: Service) -> AsyncIterator[None]:
        yield

    async def request(
        self,
        address: str,
        packet: Packet,
        room: Callable[[int], Bytes] | None = None,
        begin: Callable[[Packet], Mixing | None] | None = None,
    ) -> Packet:
        self.received.setdefault(address, []).append(packet)
        return packet


class World:
    """Three nodes on a bad network."""

    def __init__(self, folder: Path) -> None:
        ports = free_ports(3)
        self.network = FaultyNetwork(folder / "network.npy", ports)
        self.addresses = dict(zip(NAMES, (join(HOST, port) for port in ports), strict=True))
        self._received: dict[str, list[Packet]] = {}
        self.transports = {
            name: FaultyTransport(
                Echo(address, self._received), self.network.path, np.random.default_rng(place)
            )
            for place, (name, address) in enumerate(self.addresses.items())
        }

    def configure(self, **conditions: Any) -> None:
        self.network.conditions = replace(self.network.conditions, **conditions)
        self.network.publish()

    def received(self, name: str) -> int:
        """How many messages have reached a node."""
        return len(self._received.get(self.addresses[name], []))

    async def request(self, source: str, target: str, values: int = 0) -> Packet:
        """Send a request and return the reply."""
        async with asyncio.timeout(DELIVERY_TIMEOUT_S):
            address = self.addresses.get(target, target)
            return await self.transports[source].request(address, packet(values))

    async def gets_reply(self, source: str, target: str) -> bool:
        """Whether a request gets a reply soon."""
        try:
            async with asyncio.timeout(SHORT_TIMEOUT_S):
                await self.request(source, target)
        except TimeoutError:
            return False
        return True

    async def timed(self, source: str, target: str, values: int = 0) -> float:
        """The round-trip time in seconds."""
        began = now()
        await self.request(source, target, values)
        return now() - began


def virtual(test: Callable[[World], Awaitable[None]]) -> Callable[..., None]:
    """Run a test in virtual time, with a world of its own."""

    async def main(world: World) -> None:
        async with AsyncExitStack() as closing:
            for transport in world.transports.values():
                await closing.enter_async_context(transport.serve(cast(Service, None)))
            await test(world)

    def wrapper(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(
            "p2pfl.scenario.process_engine.faulty_transport.time", SimpleNamespace(monotonic=now)
        )
        run(main(World(tmp_path)))

    return wrapper


@virtual
async def test_requests_and_replies_arrive_unchanged(world: World) -> None:
    for values in (0, 7, 100_000):
        assert wire.encode(await world.request("n1", "n2", values)) == wire.encode(packet(values))


@virtual
async def test_latency_counts_in_both_directions(world: World) -> None:
    world.configure(latency_s=0.1)
    assert await world.timed("n1", "n2") == pytest.approx(0.2)
    world.network.lines["latency_s"][2] = 0.2
    world.network.publish()
    assert await world.timed("n1", "n3") == pytest.approx(0.4), "the worse of both ends counts"


@virtual
async def test_about_the_stated_share_of_messages_is_lost_in_both_directions(world: World) -> None:
    world.configure(loss_probability=0.5)
    ends = await asyncio.gather(*(world.gets_reply("n1", "n2") for _ in range(200)))
    assert 70 < world.received("n2") < 130
    assert 20 < sum(ends) < 80


@virtual
async def test_a_partition_blocks_both_directions_but_not_outside_addresses(world: World) -> None:
    one, rest = [world.addresses["n1"]], [world.addresses["n2"], world.addresses["n3"]]
    cut = (
        link_faults.cut(world.network.links, one, rest),
        link_faults.cut(world.network.links, rest, one),
    )
    world.network.publish()
    assert not await world.gets_reply("n1", "n2")
    assert not await world.gets_reply("n3", "n1")
    assert world.received("n1") == world.received("n2") == 0
    await world.request("n2", "n3")
    await world.request("n1", "127.0.0.1:9")
    world.network.links.repair(*cut)
    world.network.publish()
    await world.request("n1", "n2")


@virtual
async def test_a_one_way_cut_swallows_requests_one_way_and_replies_the_other(world: World) -> None:
    link_faults.cut(world.network.links, [world.addresses["n1"]], [world.addresses["n2"]])
    world.network.publish()
    assert not await world.gets_reply("n1", "n2")
    assert world.received("n2") == 0
    assert not await world.gets_reply("n2", "n1")
    assert world.received("n1") == 1


@virtual
async def test_a_held_request_arrives_after_its_timeout(world: World) -> None:
    way = link_faults.hold(world.network.links, [world.addresses["n1"]], [world.addresses["n2"]])
    world.network.publish()
    assert not await world.gets_reply("n1", "n2")
    assert world.received("n2") == 0
    world.network.links.repair(way)
    world.network.publish()
    await asyncio.sleep(1)
    assert world.received("n2") == 1


@virtual
async def test_a_nodes_bandwidth_is_shared_by_all_senders(world: World) -> None:
    world.network.lines["down_bytes_per_s"][2] = 200_000.0
    world.network.publish()
    took = await asyncio.gather(*(world.timed(name, "n3", 5_000) for name in ("n1", "n2")))
    assert 0.19 <= max(took) < 0.21, "twice 20 kB"


@virtual
async def test_all_directions_share_the_medium_as_in_the_simulator(world: World) -> None:
    world.configure(shared_bytes_per_s=100_000.0)
    sizes = {("n1", "n2"): 10_000, ("n2", "n1"): 20_000, ("n3", "n2"): 40_000}
    took = await asyncio.gather(*(world.timed(*way, values) for way, values in sizes.items()))
    assert took == pytest.approx([2.4, 4.0, 5.6], abs=0.06), "8 bytes a value, in equal shares"
    assert world.network.take_shared_bytes() == pytest.approx(560_000, rel=0.01)


@virtual
async def test_a_short_message_overtakes_a_long_one(world: World) -> None:
    world.network.lines["down_bytes_per_s"][2] = 100_000.0
    world.network.publish()
    async with asyncio.TaskGroup() as tasks:
        long = tasks.create_task(world.request("n1", "n3", 25_000))
        await asyncio.sleep(0)
        await world.request("n2", "n3")
        assert not long.done()


@virtual
async def test_a_flipped_bit_breaks_the_connection_or_changes_the_message(world: World) -> None:
    world.configure(corrupt_probability=0.999)
    ends = []
    for _ in range(30):
        try:
            reply = wire.encode(await world.request("n1", "n2", 50))
            ends.append(reply != wire.encode(packet(50)))
        except PeerTimeout as error:
            ends.append("broke off" in str(error))
    assert all(ends)


@virtual
async def test_a_duplicated_request_is_delivered_twice(world: World) -> None:
    world.configure(duplicate_probability=0.999)
    assert await world.request("n1", "n2")
    await asyncio.sleep(1)
    assert world.received("n2") == 2


@virtual
async def test_the_latencies_of_messages_have_the_stated_median(world: World) -> None:
    world.configure(latency_s=0.02, latency_sigma=0.5, fifo=False)
    took = await asyncio.gather(*(world.timed("n1", "n2") for _ in range(100)))
    assert 0.035 < median(took) < 0.05
    assert max(took) > 0.06, "some take much longer"


def test_free_ports_are_distinct_and_below_the_ephemeral_range() -> None:
    ports = free_ports(50)
    assert len(set(ports)) == 50
    assert max(ports) < 32_768
