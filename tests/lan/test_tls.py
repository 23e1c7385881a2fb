"""The transport of a swarm with a key: members among themselves, and those who are none."""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import ssl
import time
from asyncio.sslproto import SSLProtocol
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    closing,
    suppress,
)
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from cryptography import x509

from p2pfl.config import LimitsConfig
from p2pfl.core.codecs import Bytes
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import Ack, Flow, Packet, Probe, payload_of
from p2pfl.errors import PeerError, PeerTimeout, PeerUnreachable, WireError
from p2pfl.lan.credentials import certificates
from p2pfl.lan.credentials.certificates import CLOCK_ERROR_S, Credentials, issue
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.transport import listener
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.ports import HandlerResult, Relay, Response
from tests.lan.transport.test_http import (
    BIG,
    GET_STATUS,
    PATIENCE_S,
    FakeService,
    come_true,
    connected,
    encoded,
    exchange,
    packet,
    post,
    raw_reply,
    serving,
)
from tests.platforms import needs_loopback_network

HOUR_S = 3600.0
OURS, THEIRS = SwarmKey.new(), SwarmKey.new()


@cache
def member(name: str, swarm: SwarmKey = OURS) -> Credentials:
    """A node of a swarm."""
    return Credentials.member(NodeKey.new(), swarm)


def dated(since: float, until: float) -> Credentials:
    """Of a member whose certificate is valid for a while, and is not renewed."""
    key, now = NodeKey.new(), time.time()
    return Credentials(
        key=key, chain=issue(OURS, key.public, now + since, now + until), file=Path("carla.crt")
    )


ANNA, BORIS = member("anna").node, member("boris").node


def sent_by(data: Packet, sender: str = ANNA) -> Packet:
    return replace(data, sender=sender)


def probe_from(sender: str) -> Packet:
    return sent_by(packet(Probe()), sender)


def service_of(
    owner: Credentials, respond: Callable[[Packet], HandlerResult] | None = None
) -> FakeService:
    """A service that replies as `owner`."""

    def reply(received: Packet) -> HandlerResult:
        return Response(replace(received, sender=owner.node, body=Ack(1, 1)))

    return FakeService(respond or reply)


def keyed(
    owner: Credentials, service: FakeService | None = None, **options: Any
) -> AbstractAsyncContextManager[HttpTransport]:
    return serving(service or service_of(owner), credentials=owner, **options)


@asynccontextmanager
async def anna_and_boris(
    boris: FakeService | None = None, limits: LimitsConfig | None = None
) -> AsyncIterator[tuple[HttpTransport, HttpTransport, FakeService]]:
    boris = boris or service_of(member("boris"))
    async with (
        keyed(member("anna")) as client,
        keyed(member("boris"), boris, limits=limits) as server,
    ):
        yield client, server, boris


@pytest.fixture
def boris() -> FakeService:
    return service_of(member("boris"))


@pytest.fixture(autouse=True)
def nothing_is_logged(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Faults of peers are counted, never logged."""
    yield
    records = caplog.get_records("call")  # `caplog.records` holds only those of the teardown
    assert [record for record in records if record.levelno >= logging.WARNING] == []


# --- among members -------------------------------------------------------------------------------


async def test_a_large_exchange_between_members_arrives_bit_for_bit() -> None:
    there, back = encoded(BIG, seed=1), encoded(BIG, seed=2)

    def respond(received: Packet) -> HandlerResult:
        flow = Flow(11, 1, 0.5, 0.0, back)
        return Response(replace(received, sender=BORIS, body=flow))

    async with anna_and_boris(service_of(member("boris"), respond)) as (client, server, boris):
        assert client.authenticates
        got = await client.request(server.address, sent_by(packet(exchange(there))))
    arrived, returned = payload_of(boris.received[0].body), payload_of(got.body)
    assert arrived is not None
    assert returned is not None
    assert arrived.data.tobytes() == there.data.tobytes()
    assert returned.data.tobytes() == back.data.tobytes()
    assert boris.faults == []


async def test_many_requests_share_few_handshakes() -> None:
    async with anna_and_boris() as (client, server, boris):
        for _ in range(5):
            await asyncio.gather(
                *(client.request(server.address, probe_from(ANNA)) for _ in range(8))
            )
        assert len(boris.received) == 40
        assert len(pooled_connections(client)) <= 8


def pooled_connections(client: HttpTransport) -> set[object]:
    """The connections that a transport keeps."""
    session = client._session
    assert session is not None
    assert session.connector is not None
    return {handler for pool in session.connector._conns.values() for handler, *_ in pool}


# --- certificates that end while they are in use -------------------------------------------------


@dataclass
class Wall:
    """The clock on the wall of one device; TLS itself goes by the real one."""

    ahead_s: float = 0.0

    def __call__(self) -> float:
        return time.time() + self.ahead_s


SHORT_S = 60.0


async def test_a_request_under_an_expired_certificate_gets_no_reply() -> None:
    carla, boris, wall = dated(-SHORT_S, SHORT_S), service_of(member("boris")), Wall()
    async with keyed(carla) as client, keyed(member("boris"), boris, wall=wall) as server:
        for ahead_s in (0.0, SHORT_S + CLOCK_ERROR_S - 10.0):
            wall.ahead_s = ahead_s
            await client.request(server.address, probe_from(carla.node))
        assert len(pooled_connections(client)) == 1
        wall.ahead_s = SHORT_S + CLOCK_ERROR_S + 10.0
        with pytest.raises(PeerTimeout, match=r"broke off|Server disconnected"):
            await client.request(server.address, probe_from(carla.node))
    assert boris.faults == [("127.0.0.1:0", "its certificate expired after it connected")]
    assert boris.charged == [], "a wrong clock is no malice"
    assert len(boris.received) == 2


async def test_an_idle_connection_does_not_outlive_its_certificate() -> None:
    carla, boris, wall = dated(-SHORT_S, SHORT_S), service_of(member("boris")), Wall()
    async with keyed(member("boris"), boris, wall=wall) as transport:
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", transport.port, ssl=carla.client_context()
        )
        writer.write(GET_STATUS)
        async with asyncio.timeout(PATIENCE_S):
            await reader.readuntil(b"}")
            wall.ahead_s = SHORT_S + CLOCK_ERROR_S + 10.0
            with suppress(ConnectionError):
                assert await reader.read() == b""
        writer.transport.abort()
    assert [complaint for _, complaint in boris.faults] == [
        "its certificate expired after it connected"
    ]


async def test_a_connection_to_a_peer_with_an_expired_certificate_is_not_reused() -> None:
    carla, wall = dated(-SHORT_S, SHORT_S), Wall()
    service = service_of(carla)
    async with keyed(member("anna"), wall=wall) as client, keyed(carla, service) as server:
        for _ in range(2):
            await client.request(server.address, probe_from(ANNA))
        (first,) = pooled_connections(client)
        wall.ahead_s = SHORT_S + CLOCK_ERROR_S + 10.0
        await client.request(server.address, probe_from(ANNA))
        (second,) = pooled_connections(client)
    assert second is not first
    assert len(service.received) == 3
    assert service.faults == []


async def test_after_a_renewal_connections_begin_anew_and_nobody_is_refused(
    tmp_path: Path,
) -> None:
    key, now, file = NodeKey.new(), time.time(), tmp_path / "anna.crt"
    file.write_bytes(issue(OURS, key.public, now - SHORT_S, now + SHORT_S).pem)
    anna, boris = Credentials.issued(key, file, now), service_of(member("boris"))
    used: set[object] = set()
    async with keyed(anna) as client, keyed(member("boris"), boris) as server:
        for days in (1, 2):
            for _ in range(3):
                await client.request(server.address, probe_from(anna.node))
                used |= pooled_connections(client)
            file.write_bytes(issue(OURS, key.public, now - SHORT_S, now + days * 86_400).pem)
            assert anna.renew(now)
    assert boris.faults == []
    assert len(boris.received) == 6
    assert len(used) == 2


async def test_a_certificate_is_read_once_for_each_end_of_a_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    read: list[bytes] = []
    load = x509.load_der_x509_certificate

    def counted(der: bytes) -> x509.Certificate:
        read.append(der)
        return load(der)

    monkeypatch.setattr(x509, "load_der_x509_certificate", counted)
    async with anna_and_boris() as (client, server, _):
        for _ in range(5):
            await client.request(server.address, probe_from(ANNA))
    assert len(read) == 2


# --- impersonation -------------------------------------------------------------------------------


async def test_an_impersonator_is_refused_counted_and_disconnected() -> None:
    async with anna_and_boris() as (client, server, boris):
        complaint = f"sender is {'c' * 32}, but the certificate is for {ANNA}"
        with pytest.raises(PeerTimeout, match=f"answered 400: {complaint}"):
            await client.request(server.address, probe_from("c" * 32))
        assert boris.faults == [("127.0.0.1:0", complaint)]
        assert boris.charged == [ANNA], "and never the innocent one it spoke for"
        assert boris.received == boris.rooms == []
        await come_true(lambda: not pooled_connections(client))
        # and may speak for itself
        assert (await client.request(server.address, probe_from(ANNA))).sender == BORIS


async def test_a_request_with_a_forged_sender_gets_no_buffer() -> None:
    async with anna_and_boris() as (client, server, boris):
        request = sent_by(packet(exchange(encoded(BIG))), "c" * 32)
        with pytest.raises(PeerTimeout, match=r"400: sender is|broke off"):
            await client.request(server.address, request)
        assert boris.rooms == []


async def test_a_reply_with_a_forged_sender_is_rejected() -> None:
    liar = service_of(member("boris"), lambda received: Response(replace(received, body=Ack(9, 9))))
    async with anna_and_boris(liar) as (client, server, _):
        with pytest.raises(
            WireError, match=f"reply is from {ANNA}, but the certificate is for {BORIS}"
        ):
            await client.request(server.address, probe_from(ANNA))


async def test_a_certificate_with_a_forged_id_is_rejected_at_either_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Whoever has the swarm key can make one; its key is not the one of that name."""
    key = NodeKey.new()
    monkeypatch.setattr(certificates, "fingerprint", lambda _: BORIS)
    liar = Credentials(key=key, chain=issue(OURS, key.public, 0, 4e9))
    monkeypatch.undo()
    anna, boris = service_of(member("anna")), service_of(member("boris"))
    complaint = f"certificate for .*{BORIS}.* holds the key of {key.node}"
    async with keyed(member("anna"), anna) as honest, keyed(liar, boris) as there:
        for _ in range(2):
            with pytest.raises(PeerError, match=complaint):
                await honest.request(there.address, replace(probe_from(ANNA), recipient=BORIS))
        assert pooled_connections(honest) == set()
        with suppress(PeerError):
            await there.request(honest.address, probe_from(BORIS))
        await come_true(lambda: anna.faults)
    assert re.search(complaint, anna.faults[0][1])
    assert anna.received == anna.charged == boris.received == []


async def test_a_reply_from_another_member_than_the_recipient_is_rejected() -> None:
    """The payload from the new owner of an address is not even read."""
    carla, rooms = member("carla"), []

    def room(nbytes: int) -> Bytes:
        rooms.append(nbytes)
        return np.empty(nbytes, np.uint8)

    def respond(received: Packet) -> HandlerResult:
        flow = Flow(11, 1, 0.5, 0.0, encoded(BIG))
        return Response(replace(received, sender=BORIS, body=flow))

    async with keyed(member("anna")) as client, keyed(carla, service_of(carla, respond)) as there:
        request = replace(sent_by(packet(exchange(encoded(BIG)))), recipient=BORIS)
        with pytest.raises(PeerUnreachable, match=f"{carla.node} is at that address, not {BORIS}"):
            await client.request(there.address, request, room)
    assert rooms == []


async def test_a_connection_that_is_closing_can_be_aborted() -> None:
    carla = member("carla")
    async with keyed(carla, service_of(carla)) as there:
        host, _, port = there.address.rpartition(":")
        context = member("anna").client_context()
        _, writer = await asyncio.open_connection(host, int(port), ssl=context)
        writer.close()
        listener.abort(SimpleNamespace(transport=writer.transport, force_close=writer.close))
        await writer.wait_closed()


async def test_a_relayed_reply_must_come_from_the_probes_target() -> None:
    carla = member("carla")
    async with keyed(carla, service_of(carla)) as there:
        request = replace(probe_from(BORIS), recipient=carla.node)
        onward = Relay(there.address, request)
        relay = service_of(member("boris"), lambda _: onward)
        async with anna_and_boris(relay) as (client, server, _):
            got = await client.request(server.address, sent_by(packet(Probe(carla.node))))
            assert (got.sender, got.body) == (carla.node, Ack(1, 1))
            with pytest.raises(WireError, match=f"reply is from {carla.node}"):
                await client.request(server.address, sent_by(packet(Probe("d" * 32))))


# --- strangers -----------------------------------------------------------------------------------


def stranger(*, has_certificate: bool = False) -> ssl.SSLContext:
    """A client that verifies nothing, and shows a certificate of another swarm or none."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if has_certificate:
        context = Credentials.member(NodeKey.new(), THEIRS).client_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def shut_out(transport: HttpTransport, context: ssl.SSLContext) -> bool:
    """Whether a request with this context gets no reply."""
    with suppress(OSError):
        reader, writer = await asyncio.open_connection("127.0.0.1", transport.port, ssl=context)
        try:
            writer.write(GET_STATUS)
            async with asyncio.timeout(PATIENCE_S):
                return await reader.read() == b""
        finally:
            writer.transport.abort()
    return True


def old_tls() -> ssl.SSLContext:
    context = stranger()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


@pytest.mark.parametrize(
    ("context", "complaint"),
    [
        (stranger, "showed no certificate of this swarm"),
        (lambda: stranger(has_certificate=True), "its certificate is of another swarm's key"),
        (old_tls, "no TLS 1.3 handshake: unsupported protocol"),
    ],
    ids=["no certificate", "another swarm's", "TLS 1.2"],
)
async def test_a_non_member_gets_no_reply_and_is_counted(
    boris: FakeService, context: Callable[[], ssl.SSLContext], complaint: str
) -> None:
    async with keyed(member("boris"), boris) as transport:
        assert await shut_out(transport, context())
        await come_true(lambda: boris.faults)
    assert boris.faults == [("127.0.0.1:0", complaint)]
    assert boris.received == []


async def test_nothing_is_sent_to_a_banned_node(
    boris: FakeService,
) -> None:
    client = HttpTransport("127.0.0.1", 0, LimitsConfig(), credentials=member("anna"))
    client.is_banned = lambda node: node == BORIS
    async with keyed(member("boris"), boris) as server:
        with closing(client):
            async with client.serve(service_of(member("anna"))):
                for _ in range(2):
                    with pytest.raises(PeerUnreachable, match="may not take part in this swarm"):
                        await client.request(server.address, probe_from(ANNA))
    assert boris.received == []


async def test_connecting_to_another_swarm_fails_with_the_reason(boris: FakeService) -> None:
    eve = member("eve", THEIRS)
    async with keyed(eve) as client, keyed(member("boris"), boris) as server:
        with pytest.raises(PeerUnreachable, match="certificate is of another swarm's key"):
            await client.request(server.address, probe_from(eve.node))
        await come_true(lambda: boris.faults)
    assert boris.faults == [("127.0.0.1:0", "broke off its handshake")]


@pytest.mark.parametrize(
    ("since", "until", "complaint"),
    [
        (HOUR_S, 48 * HOUR_S, "not yet valid: check the clocks"),
        (-48 * HOUR_S, -HOUR_S, "expired: check the clocks"),
    ],
)
async def test_a_certificate_that_is_not_valid_now_is_named(
    since: float, until: float, complaint: str
) -> None:
    late, boris = dated(since, until), service_of(member("boris"))
    async with keyed(late) as client, keyed(member("boris"), boris) as server:
        with pytest.raises(PeerUnreachable, match=f"its certificate is {complaint}"):
            await server.request(client.address, probe_from(BORIS))
        with suppress(PeerError):
            await client.request(server.address, probe_from(late.node))
        await come_true(lambda: boris.faults)
    assert boris.received == []
    assert boris.faults[0][1].startswith(f"its certificate is {complaint}")


async def test_an_open_node_learns_that_its_peer_needs_a_key(boris: FakeService) -> None:
    async with serving() as client, keyed(member("boris"), boris) as server:
        with pytest.raises(
            PeerTimeout, match="400: this node is in a swarm with a key: start yours"
        ):
            await client.request(server.address, packet(Probe()))
        await come_true(lambda: boris.faults)
    assert boris.faults == [("127.0.0.1:0", "spoke no TLS to a node that has a key")]
    assert boris.received == []


async def test_a_keyed_node_learns_that_its_peer_is_open() -> None:
    open_one = FakeService()
    async with keyed(member("anna")) as client, serving(open_one) as server:
        with pytest.raises(PeerUnreachable, match="it is not in a swarm with a key"):
            await client.request(server.address, probe_from(ANNA))
        await come_true(lambda: open_one.faults)
    assert open_one.received == []


@pytest.mark.parametrize("data", [GET_STATUS, b"\0" * 64])
async def test_nothing_is_served_in_plain_text(boris: FakeService, data: bytes) -> None:
    async with keyed(member("boris"), boris) as transport:
        reply = await raw_reply(transport, data)
        await come_true(lambda: boris.faults)
    assert reply.startswith(b"HTTP/1.1 400 ")
    assert b"--key" in reply
    assert BORIS.encode() not in reply


# --- handshakes that do not end ------------------------------------------------------------------

HELLO = b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03" + bytes(99)


@pytest.mark.slow
@pytest.mark.parametrize("data", [b"", HELLO[:1], HELLO])
async def test_a_stalled_handshake_times_out(data: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_S", 0.5)
    boris = service_of(member("boris"))
    async with keyed(member("boris"), boris) as transport, connected(transport) as (reader, writer):
        writer.write(data)
        async with asyncio.timeout(PATIENCE_S):
            assert await reader.read() == b""
        await come_true(lambda: boris.faults)
    ((_, complaint),) = boris.faults
    assert complaint == "no handshake within 0.5 s"


@needs_loopback_network
async def test_half_open_connections_do_not_keep_a_member_out(boris: FakeService) -> None:
    limits = LimitsConfig(connections=64, idle_timeout_s=60.0)
    async with anna_and_boris(boris, limits) as (client, server, _), AsyncExitStack() as crowd:
        for _ in range(100):
            _, writer = await crowd.enter_async_context(connected(server, "127.0.0.66"))
            writer.write(HELLO)
        got = await client.request(server.address, probe_from(ANNA))
        assert got.body == Ack(1, 1)
        await come_true(lambda: len(boris.faults) >= 100 - 16)
    assert {address for address, _ in boris.faults} == {"127.0.0.66:0"}
    assert {complaint for _, complaint in boris.faults} == {
        "more than 16 silent connections",
        "more than 16 connections a second",
    }


async def test_a_closed_half_open_handshake_is_freed_without_gc(boris: FakeService) -> None:
    limits = LimitsConfig(connections=8, idle_timeout_s=60.0)
    async with anna_and_boris(boris, limits) as (_, server, _), AsyncExitStack() as crowd:
        gc.collect()
        gc.disable()
        crowd.callback(gc.enable)
        for host in range(60, 90):
            _, writer = await crowd.enter_async_context(connected(server, f"127.0.0.{host}"))
            writer.write(HELLO)
        await come_true(lambda: len(boris.faults) >= 22)
        await come_true(lambda: sum(type(one) is SSLProtocol for one in gc.get_objects()) <= 8)


async def test_a_transport_closes_in_the_middle_of_handshakes() -> None:
    async with AsyncExitStack() as crowd, keyed(member("boris")) as transport:
        for data in (b"", HELLO):
            _, writer = await crowd.enter_async_context(connected(transport))
            writer.write(data)
        await asyncio.sleep(0)
    # that nothing was left open is checked by whoever runs this: warnings are errors


async def test_a_handshake_cancelled_as_it_completes_does_not_spoil_the_next(boris, monkeypatch):
    completes = SSLProtocol._on_handshake_complete

    def cancel_then_complete(protocol, error):
        if protocol._server_side:
            monkeypatch.undo()
            (task,) = (task for task in asyncio.all_tasks() if task.get_name() == "handshake")
            task.cancel()
        completes(protocol, error)

    async with anna_and_boris(boris) as (client, server, _):
        monkeypatch.setattr(SSLProtocol, "_on_handshake_complete", cancel_then_complete)
        context = member("anna").client_context()
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=context)
        with closing(writer):
            assert await reader.read() == b""
            got = await client.request(server.address, probe_from(ANNA))
    assert got.body == Ack(1, 1)


# --- a member gone bad ---------------------------------------------------------------------------


async def test_malformed_requests_are_counted_under_tls_too(boris: FakeService) -> None:
    probe = wire.encode(probe_from(ANNA))
    async with keyed(member("boris"), boris) as transport:
        for data in (post(probe[:-1], "probe"), post(probe), b"GET\r\n\r\n"):
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", transport.port, ssl=member("anna").client_context()
            )
            writer.write(data)
            async with asyncio.timeout(PATIENCE_S):
                assert (await reader.readline()).startswith((b"HTTP/1.1 400 ", b"HTTP/1.0 400 "))
            writer.transport.abort()
    assert [complaint[:9] for _, complaint in boris.faults] == [
        "message e",
        "probe at ",
        "not HTTP:",
    ]
    assert boris.received == []
