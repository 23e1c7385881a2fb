"""Strangers who mean harm, against a running node that exchanges with an honest one meanwhile.

Each of them is refused and counted in `/v1/status`; nothing else changes: memory stays bounded, the
honest exchange goes on, and the model stays finite and learns.
"""

from __future__ import annotations

import asyncio
import gc
import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

import aiohttp
import numpy as np
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from p2pfl.core.codecs import Encoded
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import (
    Ack,
    Body,
    Busy,
    Cancelled,
    Exchange,
    Flow,
    Model,
    Packet,
    Probe,
    Pull,
    QueryOutcome,
    Reason,
    Refused,
    Rumour,
    Status,
)
from tests.integration.nodes import (
    PATIENCE_S,
    NodeProcess,
    Nodes,
    accuracy,
    mixed,
    refusals,
)
from tests.lan.transport.test_http import post

MIB = 2**20
MEMORY_MAX = 48 * MIB
"""What any attack may add to a node that held about 80 MiB: its tables are bounded."""
HOST = "127.0.0.1"
ATTACHING_ITERATIONS = 6


@dataclass
class Stranger:
    """Somebody who knows the node's swarm and model, as anybody can.

    Attributes:
        victim: the node.
        status: its status when the stranger came.
        id: the id it gives itself.
        address: where it claims to serve.
    """

    victim: NodeProcess
    status: dict[str, Any]
    session: aiohttp.ClientSession
    id: str
    address: str = "127.0.0.1:1"

    def packet(self, body: Body, **changes: Any) -> Packet:
        packet = Packet(self.status["swarm"], self.status["layout"], self.id, self.address, 1, body)
        return replace(packet, **changes)

    def exchange(self, scale: float = 0.1, **changes: Any) -> Exchange:
        """A model of noise: nothing is known in it, but it can be trained."""
        size = self.status["parameters"]
        noise = np.random.default_rng(0).standard_normal(size, np.float32) * np.float32(scale)
        payload = Encoded("float32", size, noise.view(np.uint8))
        age = self.status["age"]
        return replace(Exchange(0, age, age, 10, 0.0, 0.0, 0.5, payload), **changes)

    async def send(self, packet: Packet) -> bytes:
        """Its answer, whole."""
        url = f"http://{self.victim.address}/v1/{wire.name_of(packet.body)}"
        async with self.session.post(url, data=wire.encode(packet)) as response:
            assert response.status == 200, await response.text()
            return await response.read()

    async def ask(self, packet: Packet) -> Body:
        return wire.decode(await self.send(packet)).body

    async def insist(self, exchange: Exchange) -> tuple[Exchange, Body]:
        """Send an exchange under new numbers until the victim is not busy; it, and the reply."""
        async with asyncio.timeout(PATIENCE_S):
            while isinstance(reply := await self.ask(self.packet(exchange)), Busy):
                await asyncio.sleep(reply.retry_after_s)
                exchange = replace(exchange, seq=exchange.seq + 1)
        return exchange, reply

    async def send_raw(self, data: bytes) -> bytes:
        """Write these bytes on a connection of their own, and read until it is closed."""
        async with asyncio.timeout(PATIENCE_S), self.connection() as (reader, writer):
            writer.write(data)
            return await reader.read()

    @asynccontextmanager
    async def connection(
        self,
    ) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        host, _, port = self.victim.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        try:
            yield reader, writer
        finally:
            writer.close()


@asynccontextmanager
async def under_attack(
    nodes: Nodes, *options: str, least_accuracy: float = 0.9
) -> AsyncIterator[tuple[Stranger, NodeProcess]]:
    """A node and an honest peer that exchange, before, during and after what a stranger does."""
    where = ("--partition", "dirichlet:0.5", "--set", "train.evaluate_every_s=0.3", *options)
    where += ("--open",)  # or the stranger would get no further than the handshake
    anna = nodes.start("anna", "--shard", "1/2", *where)
    boris = nodes.start("boris", "--shard", "2/2", *where)
    await nodes.ready()
    now = await anna.until(lambda now: mixed(now) > 20)
    memory = anna.memory_bytes
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=32)) as session:
        yield Stranger(anna, dict(now), session, secrets.token_hex(16)), boris
    for node in (anna, boris):
        before = await node.status()
        await node.until(
            lambda now, before=before: (
                mixed(now) > mixed(before) + 20
                and now["cycles"] > before["cycles"]
                and accuracy(now) > least_accuracy
            )
        )
        assert math.isfinite(node.last["loss"])
    assert anna.memory_bytes < memory + MEMORY_MAX


def counted(node: NodeProcess, who: str) -> dict[str, int]:
    """The refusals of one peer or host in the node's latest status."""
    found: dict[str, int] = node.last["refusals"].get(who, {})
    return found


# --- malformed requests --------------------------------------------------------------------------


async def test_malformed_requests_are_refused_and_counted(nodes: Nodes) -> None:
    async with under_attack(nodes) as (stranger, _):
        sent = wire.encode(stranger.packet(stranger.exchange()))
        poison = wire.encode(stranger.packet(stranger.exchange(math.nan)))
        probe = wire.encode(stranger.packet(Probe()))
        flow = wire.encode(stranger.packet(Flow(0, 1, 0.5, 0.0, stranger.exchange().payload)))
        attacks = [
            (post(b"\xff\xff\xff\x7f" + bytes(64)), "header has 2147483647 bytes"),
            (post(sent[:20]), "message ended after 16 bytes of a header"),
            (post(wire.LENGTH.pack(40_000) + bytes(2**17)), "header is not msgpack"),
            (post(sent[:5] + b"\x01" + sent[6:]), f"version is 1, expected {wire.VERSION}"),
            (post(probe), "probe at /v1/exchange"),
            (post(flow), "flow at /v1/exchange"),
            (post(sent[:-4]), f"body has {len(sent) - 4} bytes, expected {len(sent)}"),
            (post(sent, length=2**62), f"body has {2**62} bytes, expected {len(sent)}"),
            (post(poison), "payload has a value that is not finite"),
            (
                b"POST /v1/probe HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
                b"4\r\n\0\0\0\0\r\n",
                "body has no length",
            ),
            (b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03" + secrets.token_bytes(99), "not HTTP: "),
            (b"GET / HTTP/9.9\r\n\r\n", "not HTTP: "),
        ]

        async def attack(data: bytes) -> bytes:
            reply = await stranger.send_raw(data)
            if reply.startswith(b"HTTP/1.1 200 "):
                # a node amid its own exchange reads no payload, but it does read a duplicate's
                assert isinstance(wire.decode(reply.partition(b"\r\n\r\n")[2]).body, Busy)
                return await stranger.send_raw(data)
            return reply

        for reply in await asyncio.gather(*(attack(data) for data, _ in attacks)):
            assert reply.startswith((b"HTTP/1.1 400 ", b"HTTP/1.0 400 "))
        now = await stranger.victim.status()
        found = {complaint: refusals(now, complaint) for _, complaint in attacks}
        assert found == {complaint: [c for _, c in attacks].count(complaint) for complaint in found}
        assert sum(counted(stranger.victim, HOST).values()) == len(attacks)


# --- messages that do not fit --------------------------------------------------------------------


async def test_a_packet_that_does_not_fit_is_refused_with_the_reason(nodes: Nodes) -> None:
    async with under_attack(nodes) as (stranger, boris):
        victim, exchange = stranger.victim, stranger.exchange()
        short = replace(exchange, payload=Encoded("float32", 3, np.zeros(12, np.uint8)))
        packets = [
            (stranger.packet(exchange, swarm="other"), Reason.SWARM),
            (stranger.packet(exchange, layout="f" * 16), Reason.LAYOUT),
            (stranger.packet(exchange, recipient=boris.id), Reason.RECIPIENT),
            (stranger.packet(exchange, sender=victim.id), Reason.SELF),
            (stranger.packet(short), Reason.SHAPE),
            (stranger.packet(Probe("f" * 32)), Reason.UNREACHABLE),
        ]
        for packet, reason in packets:
            reply = await stranger.ask(packet)
            assert isinstance(reply, Refused)
            assert reply.reason is reason
        assert isinstance(await stranger.ask(stranger.packet(Probe(), incarnation=5)), Ack)
        late = await stranger.ask(stranger.packet(exchange, incarnation=4))
        assert isinstance(late, Refused)
        assert late.reason is Reason.INCARNATION
        now = await victim.status()
        # the victim may have asked the stranger meanwhile, which is not there
        counts = {why: n for why, n in counted(victim, stranger.id).items() if why != "unreachable"}
        assert counts == dict.fromkeys(("swarm", "layout", "recipient", "shape", "incarnation"), 1)
        # who speaks as the victim may be a copy of it, which is for a person to mend
        assert counted(victim, victim.id) == {}
        assert any("its state was copied" in warning for warning in now["warnings"])
        assert now["incompatible"][stranger.address].startswith("other model (structure ffff")


async def test_a_replayed_packet_takes_effect_once(nodes: Nodes) -> None:
    async with under_attack(nodes) as (stranger, _):
        sent, first = await stranger.insist(stranger.exchange())
        for _ in range(20):
            assert payload_bytes(await stranger.ask(stranger.packet(sent))) == payload_bytes(first)
        now = await stranger.victim.status()
        assert now["exchanges"]["responder"]["repeated"] == 20
        assert isinstance(await stranger.ask(stranger.packet(Probe(), floor=sent.seq + 1)), Ack)
        late = await stranger.ask(stranger.packet(sent))
        assert isinstance(late, Refused)
        assert late.reason is Reason.STALE_SEQ


def payload_bytes(body: Body) -> bytes:
    assert isinstance(body, Flow)
    return body.payload.data.tobytes()


async def test_unacknowledged_exchanges_keep_the_reply_cache_bounded(nodes: Nodes) -> None:
    async with under_attack(nodes, "--set", "limits.reply_cache_bytes=200000") as (stranger, _):
        for seq in range(300):
            await stranger.ask(stranger.packet(QueryOutcome(seq)))
            await stranger.ask(stranger.packet(stranger.exchange(seq=1000 + seq)))
            await stranger.ask(stranger.packet(Pull()))
        now = await stranger.victim.status()
        assert now["reply_cache_bytes"] <= 200_000
        # it acknowledges in the end, and makes room for the honest one
        await stranger.ask(stranger.packet(Probe(), floor=10_000))


async def test_an_absurd_age_does_not_silence_a_node(nodes: Nodes) -> None:
    # its model is adopted, whatever it is worth: a swarm is open to whoever knows its name
    async with under_attack(nodes, least_accuracy=0.0) as (stranger, boris):
        await stranger.insist(stranger.exchange(age=2**53))
        before = mixed(await boris.status())
        await boris.until(lambda now: mixed(now) > before + 20, 10.0)


# --- too much ------------------------------------------------------------------------------------

TIGHT = (
    *("--set", "limits.idle_timeout_s=1", "--set", "limits.connections=32"),
    *("--set", "limits.body_min_bytes_per_s=1000000"),
)


async def test_connections_that_are_silent_or_drip_are_closed_and_counted(nodes: Nodes) -> None:
    async with under_attack(nodes, *TIGHT) as (stranger, _):
        sent = wire.encode(stranger.packet(stranger.exchange()))
        began = mixed(await stranger.victim.status())

        async def drip(data: bytes, every_s: float = 1.0) -> None:
            """One byte a second until the other end has had enough."""
            async with stranger.connection() as (reader, writer):
                with suppress(ConnectionError):
                    for at in range(len(data)):
                        writer.write(data[at : at + 1])
                        await writer.drain()
                        with suppress(TimeoutError):
                            async with asyncio.timeout(every_s):
                                await reader.read()
                                return

        # those that have asked something first: the silent would take their seats, and are as many
        # as one address may send in a burst
        crowds = (
            [drip(post(sent)) for _ in range(5)],
            # in fives, since a busy node keeps only 8 connections that it has not read yet
            [stranger.send_raw(post(sent[:40], length=len(sent))) for _ in range(5)],
            [stranger.send_raw(post(sent[:40], length=2**40)) for _ in range(5)],
            (
                *(stranger.send_raw(b"") for _ in range(100)),
                *(stranger.send_raw(b"POST /v1/exchange HTT") for _ in range(20)),
            ),
        )
        async with asyncio.timeout(PATIENCE_S):
            for crowd in crowds:
                await asyncio.gather(*crowd, return_exceptions=True)
        now = await stranger.victim.status()
        assert mixed(now) > began + 20, "nobody was answered meanwhile"
        assert counted(stranger.victim, HOST)["more than 8 silent connections"] >= 50
        assert counted(stranger.victim, HOST)["sent no request for 1 s"] >= 1
        assert refusals(now, "transfer is below the minimum rate") >= 5


async def test_a_flood_is_refused_above_the_rate_and_others_are_not(nodes: Nodes) -> None:
    async with under_attack(nodes, "--set", "limits.requests_per_peer_per_s=50") as (
        stranger,
        boris,
    ):
        probe = stranger.packet(Probe())
        began = time.monotonic()
        replies = await asyncio.gather(*(stranger.ask(probe) for _ in range(1000)))
        allowed = 100 + 50 * (time.monotonic() - began)
        refused = [a for a in replies if isinstance(a, Refused) and a.reason is Reason.RATE]
        assert len(refused) >= 1000 - allowed - 1
        await stranger.victim.status()
        assert counted(stranger.victim, stranger.id)["rate"] == len(refused)
        assert "rate" not in counted(stranger.victim, boris.id)


def fake_members(count: int) -> tuple[Rumour, ...]:
    """Members that do not exist, at ports where nobody is."""
    return tuple(
        Rumour(secrets.token_hex(16), (f"127.0.0.1:{at + 1}",), Status.ALIVE, 1)
        for at in range(count)
    )


async def test_ten_thousand_fake_members_keep_the_tables_bounded(nodes: Nodes) -> None:
    async with under_attack(nodes, "--set", "limits.max_peers=64") as (stranger, boris):
        for _ in range(160):
            await stranger.ask(stranger.packet(Probe(), rumours=fake_members(63)))
            await stranger.ask(stranger.packet(Probe(), sender=secrets.token_hex(16)))
        now = await stranger.victim.status()
        assert len(now["members"]) <= 64
        assert boris.id in {member["node"] for member in now["members"]}
        assert len(now["refusals"]) <= 65


async def test_ten_thousand_rumoured_members_do_not_stop_the_mixing(nodes: Nodes) -> None:
    """`under_attack` awaits further exchanges; tests/node/test_pace.py has their rate."""
    async with under_attack(nodes) as (stranger, _):
        for _ in range(160):
            await stranger.ask(stranger.packet(Probe(), rumours=fake_members(63)))


async def test_probes_from_a_thousand_fake_ids_do_not_stop_the_mixing(nodes: Nodes) -> None:
    async with under_attack(nodes) as (stranger, boris):

        async def flood(victim: NodeProcess) -> None:
            for _ in range(1500):
                probe = stranger.packet(Probe(), sender=secrets.token_hex(16))
                await replace(stranger, victim=victim).ask(probe)

        await asyncio.gather(flood(stranger.victim), flood(boris))


# --- malicious responders ------------------------------------------------------------------------


@asynccontextmanager
async def serving(
    handler: Callable[[web.Request], Any],
) -> AsyncIterator[str]:
    """A server on loopback, whatever is asked of it; its address."""
    async with RawTestServer(handler) as server:
        yield f"{HOST}:{server.port}"
        # The nodes go on calling. asyncio takes a few iterations to attach a connection that it has
        # accepted, and leaks it if the server closes meanwhile; so stop accepting first.
        (site,) = server.runner.sites
        for listening in site._server.sockets:
            asyncio.get_running_loop().remove_reader(listening)
        for _ in range(ATTACHING_ITERATIONS):
            await asyncio.sleep(0)


@pytest.mark.parametrize("iterations", range(ATTACHING_ITERATIONS))
async def test_the_liars_server_closes_a_connection_that_comes_as_it_ends(iterations: int) -> None:
    with socket.socket() as caller:
        async with serving(lambda _: None) as address:
            caller.connect((HOST, int(address.rpartition(":")[2])))
            for _ in range(iterations):
                await asyncio.sleep(0)
    gc.collect()  # which warns of an unclosed socket


def lies(stranger: Stranger, sent: Packet) -> list[web.StreamResponse | bytes | Body]:
    """Answers to an exchange, each wrong in its own way."""
    assert isinstance(sent.body, Exchange)
    seq, payload = sent.body.seq, sent.body.payload
    flow = Flow(seq, sent.body.age, 0.5, 0.0, payload)
    nan = np.full(payload.size, math.nan, np.float32).view(np.uint8)
    whole = wire.encode(stranger.packet(flow))
    return [
        web.Response(status=500, text="no"),
        web.Response(status=302, headers={"Location": f"http://{stranger.victim.address}/"}),
        b"garbage, and quite a lot of it",
        whole[: len(whole) // 2],
        replace(flow, seq=seq + 1),
        replace(flow, payload=replace(payload, data=nan)),
        replace(flow, payload=Encoded("float32", 3, np.zeros(12, np.uint8))),
        sent.body,
        Ack(1, 1),
        Cancelled(seq + 7),
    ]


async def deceived(
    nodes: Nodes, respond: Callable[[Stranger, Packet, int], web.StreamResponse | bytes | Body]
) -> tuple[dict[str, Any], Counter[str]]:
    """A node's status after twenty exchanges with a liar, and its requests by type."""
    sent: Counter[str] = Counter()

    async def lie(request: web.Request) -> web.StreamResponse:
        packet = wire.decode(await request.read())
        sent[wire.name_of(packet.body)] += 1
        if isinstance(packet.body, Probe):
            reply: web.StreamResponse | bytes | Body = Ack(0, 0)
        elif isinstance(packet.body, Exchange):
            reply = respond(stranger, packet, sent["exchange"])
        else:
            reply = Cancelled(getattr(packet.body, "seq", 0))
        if isinstance(reply, bytes | web.StreamResponse):
            return web.Response(body=reply) if isinstance(reply, bytes) else reply
        body = wire.header(stranger.packet(reply, recipient=packet.sender))
        with suppress(AttributeError):
            body += reply.payload.data.tobytes()  # type: ignore[union-attr]
        return web.Response(body=body)

    async with under_attack(nodes) as (stranger, _), serving(lie) as stranger.address:
        # a mere hello tells no release, and so gets no weights
        await stranger.ask(stranger.packet(Probe(), recipient=stranger.status["node"]))
        now = await stranger.victim.until(
            lambda now: sent["exchange"] >= 20 and now["refusals"].get(stranger.id)
        )
        return dict(now), sent


async def test_invalid_replies_are_counted_and_not_applied(nodes: Nodes) -> None:
    now, _ = await deceived(nodes, lambda stranger, sent, count: lies(stranger, sent)[count % 10])
    assert set(now["faults"]) <= {"unresolved"}


async def test_a_reply_to_another_request_leads_to_an_outcome_query(nodes: Nodes) -> None:
    def respond(_: Stranger, sent: Packet, count: int) -> Body | bytes:
        assert isinstance(sent.body, Exchange)
        flow = Flow(sent.body.seq + 1, sent.body.age, 0.5, 0.0, sent.body.payload)
        return flow if count % 2 else b"garbage"

    now, sent = await deceived(nodes, respond)
    assert now["faults"] == {}
    assert sent["queryoutcome"] >= 5


def absurd(packet: Packet) -> web.Response:
    """A header that promises 64 GiB, and nothing behind it."""
    header = wire.header(packet)
    claim = {"Content-Length": str(len(header) + 4 * HUGE.size)}
    return web.Response(body=header, headers=claim)


HUGE = Encoded("float32", 2**34, np.zeros(0, np.uint8))


async def test_a_reply_of_absurd_size_is_rejected(nodes: Nodes) -> None:
    def respond(stranger: Stranger, sent: Packet, _: int) -> web.StreamResponse:
        assert isinstance(sent.body, Exchange)
        return absurd(stranger.packet(Flow(sent.body.seq, 1, 0.5, 0.0, HUGE)))

    await deceived(nodes, respond)


async def test_a_newcomer_rejects_a_model_of_absurd_size(nodes: Nodes) -> None:
    pulled = 0

    async def lie(request: web.Request) -> web.StreamResponse:
        nonlocal pulled
        sent = wire.decode(await request.read())
        reply = replace(sent, sender="f" * 32, address=address, recipient=sent.sender)
        match sent.body:
            case Pull():
                pulled += 1
                return absurd(replace(reply, body=Model(10**6, HUGE)))
            case Probe():
                return web.Response(body=wire.header(replace(reply, body=Ack(10**6, 10**6))))
            case _:
                return web.Response(body=wire.header(replace(reply, body=Busy(0.1))))

    async with serving(lie) as address:
        anna = nodes.start("anna", "--open", "--no-mdns", "--peer", address)
        await anna.until(lambda now: pulled and now["cycles"] > 20)
        assert anna.last["age"] == anna.last["own_steps"]
        assert anna.memory_bytes < 256 * MIB
