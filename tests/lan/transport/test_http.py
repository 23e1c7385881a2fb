"""The transport alone, on loopback: two of them, and strangers with plain sockets."""

from __future__ import annotations

import asyncio
import gzip
import socket
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import aiohttp
import numpy as np
import pytest

from p2pfl.config import LimitsConfig
from p2pfl.core.codecs import CODECS, Bytes, Encoded
from p2pfl.core.exchange.mixing import Mixing
from p2pfl.core.parameters import CHUNK
from p2pfl.core.wire import wire
from p2pfl.core.wire.messages import (
    Ack,
    Body,
    Busy,
    Cancelled,
    CatchUp,
    CaughtUp,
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
    payload_of,
)
from p2pfl.errors import NetworkError, PeerTimeout, PeerUnreachable, WireError
from p2pfl.lan.transport import cache, listener
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.lan.transport.listener import ACCEPTS_PER_S, address_group
from p2pfl.ports import HandlerResult, Relay, Response
from tests.platforms import needs_loopback_network

PATIENCE_S = 60.0
ANNA, BORIS = "aaaa" * 4, "bbbb" * 4
BIG = 3 * CHUNK + 77
"""Three pieces and an odd tail."""
IMPATIENT = LimitsConfig(idle_timeout_s=0.3, body_min_bytes_per_s=1e9, connections=4)


def encoded(size: int, codec: str = "float32", seed: int = 0) -> Encoded:
    values = np.random.default_rng(seed).standard_normal(size).astype(np.float32)
    data = np.empty(CODECS[codec].nbytes(size), np.uint8)
    CODECS[codec].encode(values, np.random.default_rng(seed), data)
    return Encoded(codec, size, data)


def packet(body: Body, address: str = "0.0.0.0:4000") -> Packet:
    rumour = Rumour(BORIS, ("10.0.0.9:4000",), Status.ALIVE, 3, 1, 99)
    return Packet("kitchen", "9a8b7c6d5e4f3a2b", ANNA, address, 7, body, rumours=(rumour,))


def exchange(payload: Encoded) -> Exchange:
    return Exchange(11, 500, 250, 10, 0.25, 1.5, 0.5, payload)


@dataclass
class FakeService:
    """A service that records packets and replies with `respond(packet)`."""

    respond: Callable[[Packet], Body | HandlerResult] = lambda _: Ack(1, 1)
    refuses: Refused | None = None
    received: list[Packet] = field(default_factory=list)
    faults: list[tuple[str, str]] = field(default_factory=list)
    charged: list[str] = field(default_factory=list)
    rooms: list[Bytes] = field(default_factory=list)
    arriving: int = 0

    def admit(self, packet: Packet) -> Packet | None:
        return None if self.refuses is None else replace(packet, body=self.refuses)

    @contextmanager
    def room(self, nbytes: int, sender: str = "") -> Iterator[Bytes]:
        self.arriving += nbytes
        self.rooms.append(np.empty(nbytes, np.uint8))
        try:
            yield self.rooms[-1]
        finally:
            self.arriving -= nbytes

    def handle(self, packet: Packet) -> HandlerResult:
        self.received.append(packet)
        result = self.respond(packet)
        if isinstance(result, Relay | Response):
            return result
        return Response(replace(packet, body=result))

    needs_whole_payload = False

    def on_malformed(self, address: str, error: Exception, sender: str = "") -> None:
        self.faults.append((address, str(error)))
        if sender:
            self.charged.append(sender)

    def status(self) -> dict[str, Any]:
        return {"faults": len(self.faults)}


@asynccontextmanager
async def serving(
    service: FakeService | None = None,
    bind: str = "127.0.0.1",
    limits: LimitsConfig | None = None,
    port: int = 0,
    **options: Any,
) -> AsyncIterator[HttpTransport]:
    with closing(HttpTransport(bind, port, limits or LimitsConfig(), **options)) as transport:
        async with transport.serve(service or FakeService()):
            yield transport


@contextmanager
def closed_port() -> Iterator[str]:
    """An address that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@asynccontextmanager
async def two(
    service: FakeService, limits: LimitsConfig | None = None
) -> AsyncIterator[tuple[HttpTransport, HttpTransport]]:
    """A client, and a server with `service`."""
    async with serving() as client, serving(service, limits=limits) as server:
        yield client, server


async def come_true(claim: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not claim():  # noqa: ASYNC110 (counters have no event)
            await asyncio.sleep(0.02)


# --- round trips ---------------------------------------------------------------------------------

SMALL = encoded(1000)


@pytest.mark.parametrize(
    ("body", "reply"),
    [
        (exchange(SMALL), Flow(11, 510, 0.5, 0.75, encoded(1000, seed=1))),
        (exchange(SMALL), CatchUp(11, 9000, encoded(1000, seed=2))),
        (exchange(SMALL), CaughtUp(11)),
        (exchange(SMALL), Busy(0.5)),
        (exchange(SMALL), Refused(Reason.SWARM, "other swarm 'küche'")),
        (QueryOutcome(11), Cancelled(11)),
        (QueryOutcome(11), Flow(11, 510, 0.5, 0.75, encoded(1000, seed=1))),
        (Probe(), Ack(12, 34)),
        (Probe(BORIS), Ack(12, 34)),
        (Pull("int8"), Model(9000, encoded(1000, "int8"))),
        (Pull(), Model(0, None)),
    ],
    ids=lambda body: type(body).__name__,
)
async def test_every_request_and_reply_arrives_as_it_was_sent(body: Body, reply: Body) -> None:
    boris = FakeService(lambda _: reply)
    async with two(boris) as (client, server):
        sent, where = packet(body, "10.0.0.1:4000"), server.address
        got = await client.request(where, sent)
    (received,) = boris.received
    assert wire.encode(received) == wire.encode(sent)
    assert wire.encode(got) == wire.encode(replace(sent, body=reply, address=where))
    assert boris.faults == []


@pytest.mark.parametrize("codec", CODECS)
async def test_a_large_payload_arrives_intact_in_the_given_buffer_and_is_counted(
    codec: str,
) -> None:
    mine: list[Bytes] = []

    def room(nbytes: int) -> Bytes:
        mine.append(np.empty(nbytes, np.uint8))
        return mine[-1]

    there, back = encoded(BIG, codec, seed=1), encoded(BIG, codec, seed=2)
    request, reply = packet(exchange(there)), Flow(11, 1, 0.5, 0.0, back)
    boris = FakeService(lambda _: reply)
    async with two(boris) as (client, server):
        got = await client.request(server.address, request, room)
        (received,) = boris.received
        up, down = (
            len(wire.encode(request)),
            len(wire.encode(replace(received, body=reply))),
        )
        for end, moved in ((client, (up, down)), (server, (down, up))):
            assert (end.traffic.bytes_out, end.traffic.bytes_in) == moved
    for body, sent, given in ((received.body, there, boris.rooms), (got.body, back, mine)):
        payload = payload_of(body)
        assert payload is not None
        assert payload.data.tobytes() == sent.data.tobytes()
        assert np.shares_memory(payload.data, given[0])
    assert boris.arriving == 0


@pytest.mark.parametrize("at", [0, CHUNK, 3 * CHUNK - 1, BIG - 1])
async def test_every_chunk_is_checked_however_many_arrive_at_once(at: int) -> None:
    back, work = encoded(BIG), Work()
    back.values()[at] = np.nan
    async with two(FakeService(lambda _: Flow(11, 1, 0.5, 0.0, back))) as (client, server):
        with pytest.raises(WireError, match="not finite"):
            await client.request(server.address, packet(exchange(encoded(8))), begin=work)
    assert work.steps <= at // CHUNK


async def test_a_refusal_comes_before_the_payload_is_read() -> None:
    boris = FakeService(refuses=Refused(Reason.LAYOUT, "other model"))
    async with two(boris) as (client, server):
        got = await client.request(server.address, packet(exchange(SMALL)))
    assert got.body == boris.refuses
    assert boris.received == boris.rooms == []


async def test_many_requests_at_once_do_not_mix_up_their_replies() -> None:
    def echo(received: Packet) -> Body:
        assert isinstance(received.body, Exchange)
        return Flow(received.body.seq, 1, 0.5, 0.0, received.body.payload)

    async with two(FakeService(echo)) as (client, server):

        async def ask(seq: int) -> bool:
            sent = replace(exchange(encoded(1000 + seq, seed=seq)), seq=seq)
            got = (await client.request(server.address, packet(sent))).body
            assert isinstance(got, Flow)
            return got.seq == seq and bool((got.payload.data == sent.payload.data).all())

        assert all(await asyncio.gather(*map(ask, range(50))))


async def test_the_status_is_cached_json_and_other_paths_are_404(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cache, "TTL_FACTOR", 1e9)
    boris, request = FakeService(), []
    boris.status = lambda: {"initiator": request.append(1), "ago_s": float("inf")}  # type: ignore[method-assign]
    async with serving(boris) as transport, aiohttp.ClientSession() as session:
        for _ in range(20):
            async with session.get(f"http://{transport.address}/v1/status") as response:
                assert await response.text() == '{"initiator":null,"ago_s":null}'
                assert response.content_type == "application/json"
        async with session.get(f"http://{transport.address}/") as response:
            assert response.status == 404
    assert len(request) == 1


# --- streaming -----------------------------------------------------------------------------------


@dataclass
class Work:
    """Counts the chunks that are mixed."""

    steps: int = 0
    is_expired: bool = False

    def __call__(self, packet: Packet) -> Mixing | None:
        payload = payload_of(packet.body)
        return None if payload is None else Mixing(payload, self._step, self._ended)

    def _step(self, _: slice) -> bool:
        self.steps += 1
        return True

    def _ended(self, _: bool) -> None:
        self.is_expired = True


def streamed(work: Work) -> FakeService:
    """Answers an exchange with its own payload, as it comes."""

    def respond(received: Packet) -> HandlerResult:
        payload = payload_of(received.body)
        assert payload is not None
        return Response(replace(received, body=Flow(11, 1, 0.5, 0.0, payload)), work(received))

    return FakeService(respond)


async def test_a_reply_begins_before_its_request_has_ended() -> None:
    work, request = Work(), wire.encode(packet(exchange(encoded(BIG))))
    half = len(request) - 2 * 4 * CHUNK
    boris = streamed(work)
    async with serving(boris) as transport, connected(transport) as (reader, writer):
        writer.write(post(request[:half], length=len(request)))
        async with asyncio.timeout(PATIENCE_S):
            assert (await reader.readline()).startswith(b"HTTP/1.1 200 ")
            head = await reader.readuntil(b"\r\n\r\n")
            await come_true(lambda: work.steps == 1)
            writer.write(request[half:])
            length = int(head.lower().split(b"content-length: ")[1].split(b"\r")[0])
            reply = wire.decode(await reader.readexactly(length))
    returned = payload_of(reply.body)
    assert returned is not None
    assert returned.data.tobytes() == encoded(BIG).data.tobytes()
    assert work.is_expired
    assert boris.faults == []


async def test_mixing_ends_where_the_request_breaks_off() -> None:
    work, request = Work(), wire.encode(packet(exchange(encoded(BIG))))
    boris = streamed(work)
    async with serving(boris) as transport:
        async with connected(transport) as (_, writer):
            writer.write(post(request[: -2 * 4 * CHUNK], length=len(request)))
            await come_true(lambda: work.steps == 1)
        await come_true(lambda: boris.faults)
        assert (work.steps, work.is_expired, boris.arriving) == (1, True, 0)


async def test_a_reply_is_mixed_while_it_arrives() -> None:
    work = Work()
    async with two(streamed(Work())) as (client, server):
        request = packet(exchange(encoded(BIG)))
        await client.request(server.address, request, begin=work)
    assert (work.steps, work.is_expired) == (4, True)


async def test_mixing_ends_where_the_reply_breaks_off() -> None:
    work, reply = Work(), wire.encode(packet(Flow(11, 1, 0.5, 0.0, encoded(BIG))))
    broken = http(reply[: -2 * 4 * CHUNK], length=len(reply))
    async with serving() as client, raw_server(broken) as address:
        with pytest.raises(PeerTimeout, match="broke off"):
            await client.request(address, packet(Probe()), begin=work)
    assert (work.steps, work.is_expired) == (1, True)


# --- indirect probes -----------------------------------------------------------------------------


CARLA = "cccc" * 4
ONWARD = replace(packet(Probe()), sender=BORIS, recipient=CARLA)
NOT_REACHED = Refused(Reason.UNREACHABLE, "that member did not answer")


def replying_as(node: str, body: Body) -> FakeService:
    """A service that replies with `body` as `node`."""
    return FakeService(lambda received: Response(replace(received, sender=node, body=body)))


async def relayed(target: FakeService) -> Packet:
    """Anna's reply when Boris probes Carla for her, and `target` serves at Carla's address."""
    async with serving(target) as there:
        relay_service = FakeService(lambda _: Relay(there.address, ONWARD))
        async with two(relay_service) as (client, relay):
            return await client.request(relay.address, packet(Probe(CARLA)))


async def test_a_forwarded_probe_gives_the_reply_of_its_target() -> None:
    target = replying_as(CARLA, Ack(77, 7))
    got = await relayed(target)
    assert (got.sender, got.body) == (CARLA, Ack(77, 7))
    assert target.received[0].sender == BORIS


@pytest.mark.parametrize(
    ("node", "body"),
    [
        ("dddd" * 4, Ack(77, 7)),
        ("dddd" * 4, Refused(Reason.RECIPIENT, "this address belongs to another node")),
        (CARLA, Refused(Reason.SWARM, "other swarm 'secret plans'")),
        (CARLA, Model(5, None)),
    ],
    ids=["another", "another refuses", "refuses", "no answer to a probe"],
)
async def test_a_relay_forwards_nothing_but_its_targets_ack(
    node: str, body: Body, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.lan.transport.http._NOT_REACHED_S", 0.0)
    got = await relayed(replying_as(node, body))
    assert (got.sender, got.recipient, got.body) == (BORIS, ANNA, NOT_REACHED)


@pytest.mark.parametrize("listens", ["to nobody", "in silence", "and speaks no HTTP"])
async def test_a_relay_hides_why_its_target_was_unreachable(
    listens: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.lan.transport.http._FORWARD_S", 0.05)
    monkeypatch.setattr("p2pfl.lan.transport.http._NOT_REACHED_S", 0.1)
    clock = asyncio.get_running_loop().time
    async with AsyncExitStack() as there:
        if listens == "and speaks no HTTP":
            address = await there.enter_async_context(raw_server(b"SSH-2.0-OpenSSH_9.9\r\n"))
        else:
            nobody = there.enter_context(closing(socket.socket()))
            nobody.bind(("127.0.0.1", 0))
            if listens == "in silence":
                nobody.listen()
            address = f"127.0.0.1:{nobody.getsockname()[1]}"
        relay_service = FakeService(lambda _: Relay(address, ONWARD))
        async with two(relay_service) as (client, relay):
            began = clock()
            got = await client.request(relay.address, packet(Probe(CARLA)))
            assert clock() - began >= 0.1, "the time tells why"
    assert got.body == NOT_REACHED
    assert (got.sender, got.recipient, got.floor, got.rumours) == (BORIS, ANNA, 0, ())
    assert relay_service.faults == [], "it was counted against the client"


# --- unreachable peers and broken replies --------------------------------------------------------


async def test_a_closed_port_is_unreachable() -> None:
    with closed_port() as address:
        async with serving() as client:
            with pytest.raises(PeerUnreachable, match="cannot connect to 127"):
                await client.request(address, packet(Probe()))


@pytest.mark.parametrize(
    "address",
    ["", "127.0.0.1", "127.0.0.1:0", "127.0.0.1:port", "fd00::1:4000", "127.0.0.1:80/admin?x="],
)
async def test_what_is_not_host_and_port_is_unreachable(address: str) -> None:
    async with serving() as client:
        with pytest.raises(PeerUnreachable, match="is not host:port"):
            await client.request(address, packet(Probe()))


async def test_a_stopped_transport_sends_no_requests() -> None:
    async with serving() as other:
        async with serving() as client:
            pass
        with pytest.raises(PeerUnreachable, match="not serving"):
            await client.request(other.address, packet(Probe()))


@asynccontextmanager
async def raw_server(reply: bytes, *, stays: bool = False) -> AsyncIterator[str]:
    """A server that replies with these bytes; gives its address.

    From Python 3.12 on its end waits for the connections, so close the client first.
    """

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(64)
        writer.write(reply)
        await writer.drain()
        if stays:
            await reader.read()
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    async with server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


def http(body: bytes, *, length: int | None = None, more: bytes = b"") -> bytes:
    length = len(body) if length is None else length
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n%s\r\n" % (length, more) + body


WHOLE = wire.encode(packet(Flow(11, 1, 0.5, 0.0, SMALL)))


@pytest.mark.parametrize(
    "reply",
    [
        b"",
        b"HTTP/1.1 200",
        http(b"", length=100),
        http(WHOLE[:2], length=len(WHOLE)),
        http(WHOLE[:50], length=len(WHOLE)),
        http(WHOLE[:-1], length=len(WHOLE)),
    ],
)
async def test_a_truncated_reply_is_a_timeout(reply: bytes) -> None:
    async with serving() as client, raw_server(reply) as address:
        with pytest.raises(PeerTimeout, match=r"broke off|Server disconnected"):
            await client.request(address, packet(Probe()))


POISON = wire.encode(
    packet(Flow(11, 1, 0.5, 0.0, Encoded("float32", 2, np.frombuffer(b"\0\0\xc0\x7f" * 2, "u1"))))
)


@pytest.mark.parametrize(
    ("reply", "complaint"),
    [
        (http(b"garbage, and quite a lot of it"), "header has 1651663207 bytes"),
        (http(b"\xff\xff\xff\xff" + WHOLE), "header has 4294967295 bytes, expected 1 to 65536"),
        (http(b"\x08\0\0\0" + b"\xc1" * 8), "header is not msgpack"),
        (http(WHOLE + b"\0"), f"body has {len(WHOLE) + 1} bytes, expected {len(WHOLE)}"),
        (http(WHOLE[:-4]), f"body has {len(WHOLE) - 4} bytes, expected {len(WHOLE)}"),
        (http(POISON), "payload has a value that is not finite"),
        (http(gzip.compress(WHOLE, mtime=0), more=b"Content-Encoding: gzip\r\n"), "header has "),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", "body has no length"),
    ],
)
async def test_a_malformed_reply_is_a_wire_error(reply: bytes, complaint: str) -> None:
    async with raw_server(reply, stays=True) as address, serving() as client:
        with pytest.raises(WireError) as error:
            await client.request(address, packet(Probe()))
    assert complaint in str(error.value)


async def test_an_http_error_status_is_a_timeout_and_no_wire_error() -> None:
    reply = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 9\r\n\r\nno thanks"
    async with raw_server(reply, stays=True) as address, serving() as client:
        with pytest.raises(PeerTimeout, match="400: no thanks"):
            await client.request(address, packet(Probe()))


async def test_no_redirection_is_followed() -> None:
    victim = FakeService()
    async with serving(victim) as there:
        target = b"http://%s/v1/probe" % there.address.encode()
        reply = b"HTTP/1.1 307 Go\r\nLocation: %s\r\nContent-Length: 0\r\n\r\n" % target
        async with raw_server(reply, stays=True) as address, serving() as client:
            with pytest.raises(PeerTimeout, match="answered 307"):
                await client.request(address, packet(Probe()))
    assert victim.received == []


# --- addresses -----------------------------------------------------------------------------------


async def reach(bind: str, host: str, declared: str) -> str:
    """The sender's address as seen by a node on `bind` that is reached over `host`."""
    boris = FakeService()
    async with serving(boris, bind) as server, serving() as client:
        await client.request(f"{host}:{server.port}", packet(Probe(), declared))
    return boris.received[0].address


needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this device has no IPv6")


async def test_an_unspecified_address_becomes_the_one_it_came_from() -> None:
    assert await reach("127.0.0.1", "127.0.0.1", "0.0.0.0:4000") == "127.0.0.1:4000"
    assert await reach("127.0.0.1", "127.0.0.1", "[::]:4000") == "127.0.0.1:4000"


async def test_an_address_that_was_declared_is_kept() -> None:
    for declared in ("10.0.0.5:4000", "[fd00::5]:4000"):
        assert await reach("127.0.0.1", "127.0.0.1", declared) == declared


@needs_ipv6
async def test_without_an_address_it_listens_to_ipv4_and_ipv6() -> None:
    assert await reach("", "127.0.0.1", "[::]:4000") == "127.0.0.1:4000"
    assert await reach("", "[::1]", "[::]:4000") == "[::1]:4000"


@needs_ipv6
async def test_an_ipv6_address_is_written_in_brackets() -> None:
    async with serving(bind="::1") as transport, serving() as client:
        assert transport.address == f"[::1]:{transport.port}"
        assert (await client.request(transport.address, packet(Probe()))).body == Ack(1, 1)


@pytest.mark.parametrize(
    "declared", ["nonsense", "10.0.0.5", "10.0.0.5:0", "example.org:80", "[fe80::1%\r\x1b[2K]:80"]
)
async def test_an_invalid_sender_address_is_refused_and_counted(declared: str) -> None:
    boris = FakeService()
    async with two(boris) as (client, server):
        with pytest.raises(PeerTimeout, match=r"400: packet\.address is"):
            await client.request(server.address, packet(Probe(), declared))
    assert boris.received == []
    assert [address for address, _ in boris.faults] == ["127.0.0.1:0"]


def test_a_port_in_use_is_an_error_with_the_fix() -> None:
    with closing(HttpTransport("127.0.0.1", 0, LimitsConfig())) as first:
        message = f"port {first.port} is in use; give another --port, or 0 for any free one"
        with pytest.raises(NetworkError, match=message):
            HttpTransport("127.0.0.1", first.port, LimitsConfig())


@pytest.mark.parametrize("bind", ["192.0.2.77", "no.such.host.invalid"])
def test_an_address_that_is_not_ours_is_an_error_with_the_fix(bind: str) -> None:
    with pytest.raises(NetworkError, match=f"cannot listen on {bind}:0: .*; give another --bind"):
        HttpTransport(bind, 0, LimitsConfig())


# --- strangers -----------------------------------------------------------------------------------


@asynccontextmanager
async def connected(
    transport: HttpTransport, host: str = "127.0.0.1"
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", transport.port, local_addr=(host, 0)
    )
    try:
        yield reader, writer
    finally:
        writer.close()


def post(body: bytes, kind: str = "exchange", *, more: bytes = b"", length: int = -1) -> bytes:
    size = len(body) if length < 0 else length
    head = b"POST /v1/%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n%s\r\n"
    return head % (kind.encode(), size, more) + body


async def raw_reply(transport: HttpTransport, request: bytes) -> bytes:
    """Send these bytes, and read until the server closes the connection."""
    async with asyncio.timeout(PATIENCE_S), connected(transport) as (reader, writer):
        writer.write(request)
        return await reader.read()


EXCHANGE = wire.encode(packet(exchange(SMALL)))
PROBE = wire.encode(packet(Probe()))
POST_PULL = post(wire.encode(packet(Pull())), "pull")
GET_STATUS = b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.mark.parametrize(
    ("request_", "complaint"),
    [
        (post(b""), "message ended after 0 bytes of a header"),
        (post(b"\xff\xff\xff\xff"), "header has 4294967295 bytes, expected 1 to 65536"),
        (post(b"\x08\0\0\0" + b"\xc1" * 8), "header is not msgpack"),
        (
            post(PROBE.replace(b"%c\xa5probe" % wire.VERSION, b"\x63\xa5probe"), "probe"),
            "version is 99",
        ),
        (post(PROBE), "probe at /v1/exchange"),
        (post(EXCHANGE, "probe"), "exchange at /v1/probe"),
        (post(EXCHANGE[:-4]), f"body has {len(EXCHANGE) - 4} bytes, expected {len(EXCHANGE)}"),
        (post(EXCHANGE, length=2**60), f"body has {2**60} bytes, expected {len(EXCHANGE)}"),
        (post(EXCHANGE[:-4] + b"\0\0\xc0\x7f"), "payload has a value that is not finite"),
        (
            b"POST /v1/probe HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            "body has no length, expected Content-Length",
        ),
        (
            post(gzip.compress(PROBE), "probe", more=b"Content-Encoding: gzip\r\n"),
            "header has ",
        ),
    ],
)
async def test_a_malformed_request_gets_400_and_is_counted(request_: bytes, complaint: str) -> None:
    boris = FakeService()
    async with serving(boris) as transport:
        reply = await raw_reply(transport, request_)
    assert reply.startswith(b"HTTP/1.1 400 ")
    assert complaint in reply.decode()
    assert boris.received == []
    ((address, fault),) = boris.faults
    assert address == "127.0.0.1:0"
    assert complaint in fault
    assert boris.arriving == 0


@pytest.mark.parametrize("garbage", [b"\x16\x03\x01\x02\0\x01\0", b"GET\r\n\r\n", b"\0" * 9000])
async def test_invalid_http_is_counted_and_not_logged(
    garbage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    boris = FakeService()
    async with serving(boris) as transport:
        await raw_reply(transport, garbage + b"\r\n\r\n")
    assert [fault[:9] for _, fault in boris.faults] == ["not HTTP:"]
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_a_request_that_breaks_off_is_counted_and_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    boris = FakeService()
    async with serving(boris) as transport:
        async with connected(transport) as (_, writer):
            writer.write(post(EXCHANGE[:-4], length=len(EXCHANGE)))
            await writer.drain()
            await come_true(lambda: boris.arriving)
        await come_true(lambda: boris.faults)
        assert boris.arriving == 0
    assert boris.faults[0][1].startswith("broke off: ")
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.fixture
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    for constant in ("http.GRACE_S", "bodies.GRACE_S", "listener._LINGER_S"):
        monkeypatch.setattr(f"p2pfl.lan.transport.{constant}", 1.0)


@pytest.mark.usefixtures("short_grace")
async def test_a_stalled_request_times_out_whatever_length_it_claims() -> None:
    boris = FakeService()
    drips = (
        post(EXCHANGE[:30], length=len(EXCHANGE)),
        post(EXCHANGE[:30], length=2**60),
        post(EXCHANGE[:-4], length=len(EXCHANGE)),
    )
    async with serving(boris, limits=IMPATIENT) as transport:
        replies = await asyncio.gather(*(raw_reply(transport, drip) for drip in drips))
    assert all(reply.startswith(b"HTTP/1.1 408 ") for reply in replies)
    assert boris.faults == [("127.0.0.1:0", "transfer is below the minimum rate")] * 3
    assert boris.arriving == 0


@pytest.mark.usefixtures("short_grace")
async def test_a_reply_that_nobody_reads_is_given_up() -> None:
    model = Model(1, encoded(8 * BIG))
    boris = FakeService(lambda _: model)
    async with serving(boris, limits=IMPATIENT) as transport, connected(transport) as (_, writer):
        writer.write(POST_PULL)
        await come_true(lambda: boris.faults)
        assert boris.faults == [("127.0.0.1:0", "transfer is below the minimum rate")]


@pytest.mark.usefixtures("short_grace")
async def test_a_large_reply_may_take_longer_than_a_small_request() -> None:
    """The grace is one second here; what counts beyond it is the rate, of either direction."""
    model = Model(1, encoded(8 * BIG))  # more than sockets hold
    boris = FakeService(lambda _: model)
    async with serving(boris) as transport, connected(transport) as (reader, writer):
        writer.write(POST_PULL)
        await come_true(lambda: boris.received)
        await asyncio.sleep(1.5)
        assert transport.traffic.bytes_out < model.payload.nbytes, "the reply did not have to wait"
        async with asyncio.timeout(PATIENCE_S):
            assert isinstance((await read_reply(reader)).body, Model)
    assert boris.faults == []


# --- connection limits ---------------------------------------------------------------------------


async def is_closed(reader: asyncio.StreamReader) -> bool:
    try:
        async with asyncio.timeout(PATIENCE_S):
            return await reader.read() == b""
    except ConnectionError:
        return True


async def test_a_connection_without_a_request_is_closed_and_counted() -> None:
    boris = FakeService()
    async with (
        serving(boris, limits=IMPATIENT) as transport,
        connected(transport) as (mute, _),
        connected(transport) as (slow, writer),
    ):
        writer.write(b"POST /v1/probe HTTP/1.1\r\nHost:")
        assert all(await asyncio.gather(is_closed(mute), is_closed(slow)))
    assert boris.faults == [("127.0.0.1:0", "sent no request for 0.3 s")] * 2


async def test_the_oldest_silent_connections_are_evicted_first() -> None:
    boris = FakeService()
    limits = LimitsConfig(connections=4, idle_timeout_s=60.0)
    async with two(boris, limits) as (client, server), AsyncExitStack() as crowd:

        async def silent(count: int) -> list[asyncio.StreamReader]:
            return [(await crowd.enter_async_context(connected(server)))[0] for _ in range(count)]

        early = await silent(3)
        # one who came late and has asked keeps its connection
        await client.request(server.address, packet(Probe()))
        late = await silent(10)
        assert all(await asyncio.gather(*map(is_closed, early + late[:7])))
        await client.request(server.address, packet(Probe()))
        assert Counter(fault for _, fault in boris.faults) == {"more than 4 connections": 10}
        assert len(boris.received) == 2
        assert not any(reader.at_eof() for reader in late[7:])


@pytest.mark.usefixtures("short_grace")
async def test_a_connection_that_is_closed_under_its_request_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    boris = FakeService()
    limits = LimitsConfig(connections=1, idle_timeout_s=60.0)
    async with serving(boris, limits=limits) as transport, AsyncExitStack() as crowd:
        for _ in range(6):
            _, writer = await crowd.enter_async_context(connected(transport))
            writer.write(post(EXCHANGE[:30], length=len(EXCHANGE)))
        await come_true(lambda: len(boris.faults) >= 6)
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_silent_connections_get_a_quarter_of_the_slots() -> None:
    boris = FakeService()
    limits = LimitsConfig(connections=64, idle_timeout_s=60.0)
    async with two(boris, limits) as (client, server), AsyncExitStack() as crowd:
        silent = [(await crowd.enter_async_context(connected(server)))[0] for _ in range(20)]
        assert all(await asyncio.gather(*map(is_closed, silent[:4])))
        await client.request(server.address, packet(Probe()))
        complaint = "more than 16 silent connections"
        assert set(boris.faults) == {("127.0.0.1:0", complaint)}
        assert len(boris.faults) == 5, "the client counts as silent until its first request"


async def take_slot(crowd: AsyncExitStack, at: HttpTransport, host: str) -> asyncio.StreamReader:
    """A connection from `host` that has fetched the status and stays open."""
    reader, writer = await crowd.enter_async_context(connected(at, host))
    writer.write(GET_STATUS)
    await reader.readuntil(b"}")
    return reader


@needs_loopback_network
async def test_an_address_that_takes_all_slots_gives_way_to_another() -> None:
    boris = FakeService()
    limits = LimitsConfig(connections=8, idle_timeout_s=60.0)
    async with two(boris, limits) as (client, server), AsyncExitStack() as crowd:
        taken = [await take_slot(crowd, server, "127.0.0.66") for _ in range(8)]
        await client.request(server.address, packet(Probe()))
        assert await is_closed(taken[0]), "the oldest of those went"
        assert boris.faults == [("127.0.0.66:0", "more than 8 connections")]
        # and it comes back only in a place of its own
        await take_slot(crowd, server, "127.0.0.66")
        await client.request(server.address, packet(Probe()))
        assert len(boris.received) == 2
        assert {address for address, _ in boris.faults} == {"127.0.0.66:0"}


async def test_a_known_address_keeps_its_slots_under_a_flood() -> None:
    boris = FakeService()
    limits = LimitsConfig(connections=8, idle_timeout_s=60.0)
    probe = packet(Probe())
    async with two(boris, limits) as (client, server), AsyncExitStack() as crowd:
        await asyncio.gather(*(client.request(server.address, probe) for _ in range(4)))
        for host in range(60, 90):
            await take_slot(crowd, server, f"127.0.0.{host}")
        await asyncio.gather(*(client.request(server.address, probe) for _ in range(4)))
    assert len(boris.faults) == 26
    assert "127.0.0.1:0" not in {address for address, _ in boris.faults}


def test_the_addresses_that_one_device_may_take_count_as_one() -> None:
    links = [address_group(f"fe80::bad:{place}%eth0") for place in range(3)]
    assert len({*links, address_group("fe80::1%eth1"), address_group("2001:db8::1")}) == 3
    assert (
        address_group("2001:db8::1")
        == address_group("2001:db8::2:1")
        != address_group("2001:db8:0:1::1")
    )
    assert address_group("10.0.0.1") != address_group("10.0.0.2")


@needs_loopback_network
async def test_the_connection_rate_is_limited_per_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test moves the listener's clock, since a busy machine may never reach the rate."""
    boris, now, rate = FakeService(), 1000.0, int(ACCEPTS_PER_S)
    monkeypatch.setattr(listener, "time", SimpleNamespace(monotonic=lambda: now))
    async with serving(boris, limits=LimitsConfig(connections=1000)) as server:
        for allowed in (2 * rate, rate):  # a burst, and what a second adds
            for _ in range(allowed + 5):
                async with connected(server, "127.0.0.66"):
                    pass
            async with connected(server) as (reader, writer):
                writer.write(post(PROBE, "probe"))
                assert isinstance((await read_reply(reader)).body, Ack)
            await come_true(lambda: len(boris.faults) >= 5)
            assert boris.faults == 5 * [("127.0.0.66:0", "more than 64 connections a second")]
            boris.faults.clear()
            now += 1


# --- pipelining, pulls and oversized requests ----------------------------------------------------


async def test_pipelined_requests_are_answered_in_their_order() -> None:
    model = encoded(BIG)
    boris = FakeService(
        lambda request: Model(1, model) if isinstance(request.body, Pull) else Ack(1, 1)
    )
    request = POST_PULL + post(PROBE, "probe") * 40
    async with serving(boris) as transport, connected(transport) as (reader, writer):
        writer.write(request)
        async with asyncio.timeout(PATIENCE_S):
            replies = [(await read_reply(reader)).body for _ in range(41)]
    assert [type(reply) for reply in replies] == [Model] + 40 * [Ack]
    assert len(boris.received) == 41
    assert boris.faults == []


async def test_four_pulls_run_at_once_and_each_frees_its_slot() -> None:
    model = encoded(16 * BIG)  # more than sockets hold
    boris = FakeService(
        lambda request: Model(1, model) if isinstance(request.body, Pull) else Ack(1, 1)
    )
    pull = packet(Pull())
    async with two(boris) as (client, server), AsyncExitStack() as crowd:

        async def pulling() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            received = len(boris.received)
            reader, writer = await crowd.enter_async_context(connected(server))
            writer.write(POST_PULL)
            await come_true(lambda: len(boris.received) > received)
            return reader, writer

        async def is_refused() -> bool:
            received = len(boris.received)
            try:
                return not isinstance((await client.request(server.address, pull)).body, Model)
            except PeerTimeout as error:
                assert "answered 503: too many pulls" in str(error)
                assert len(boris.received) == received
                return True

        (reads, _), (_, breaks_off), *others = [await pulling() for _ in range(4)]
        assert await is_refused()
        assert (await client.request(server.address, packet(Probe()))).body == Ack(1, 1)
        async with asyncio.timeout(PATIENCE_S):
            assert isinstance((await read_reply(reads)).body, Model)
        assert not await is_refused()
        # it was one place, and the fifth has left it again
        others.append(await pulling())
        assert await is_refused()
        assert boris.faults == [], "to come fifth is no fault"
        breaks_off.transport.abort()
        await come_true(lambda: boris.faults)
        assert not await is_refused()
        for _, writer in others:
            writer.transport.abort()


async def test_incomplete_pull_requests_take_no_slot() -> None:
    boris = FakeService(lambda _: Model(1, encoded(9)))
    pull = wire.encode(packet(Pull()))
    async with two(boris) as (client, server), AsyncExitStack() as crowd:
        for _ in range(6):
            _, writer = await crowd.enter_async_context(connected(server))
            writer.write(post(pull[:-1], "pull", length=len(pull)))
            await writer.drain()
        for _ in range(3):
            assert isinstance((await client.request(server.address, packet(Pull()))).body, Model)


@pytest.mark.parametrize(("host", "sender"), [("127.0.0.66", ANNA), ("127.0.0.1", "cccc" * 4)])
@needs_loopback_network
async def test_the_holder_of_most_pull_slots_is_evicted(host: str, sender: str) -> None:
    model = encoded(16 * BIG)  # more than sockets hold
    boris = FakeService(lambda _: Model(1, model))
    pull = wire.encode(replace(packet(Pull()), sender=sender))
    async with two(boris) as (client, server), AsyncExitStack() as crowd:
        for place in range(4):
            _, writer = await crowd.enter_async_context(connected(server, host))
            writer.write(post(pull, "pull"))
            await come_true(lambda place=place: len(boris.received) > place)
        assert isinstance((await client.request(server.address, packet(Pull()))).body, Model)
        await come_true(lambda: boris.faults)
    assert boris.faults[0][0] == f"{host}:0"


async def read_reply(reader: asyncio.StreamReader) -> Packet:
    head = await reader.readuntil(b"\r\n\r\n")
    length = int(head.lower().split(b"content-length: ")[1].split(b"\r")[0])
    return wire.decode(await reader.readexactly(length))


@pytest.mark.extended
async def test_a_client_that_reads_no_reply_gets_backpressure() -> None:
    model = Model(1, encoded(32 * BIG))
    boris = FakeService(lambda _: model)
    more = 8 << 20
    async with serving(boris) as transport, connected(transport) as (_, writer):
        writer.write(POST_PULL)
        await come_true(lambda: boris.received)
        writer.write(post(PROBE, "probe") * (more // len(post(PROBE, "probe"))))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1.0):
                await writer.drain()
        writer.transport.abort()
        assert len(boris.received) == 1


@pytest.mark.parametrize(
    "head",
    [
        b"POST /v1/%s HTTP/1.1\r\n\r\n" % (b"x" * 5000),
        b"POST /v1/probe HTTP/1.1\r\nX: %s\r\n\r\n" % (b"x" * 9000),
        b"POST /v1/probe HTTP/1.1\r\n%s\r\n" % (b"X: y\r\n" * 200),
        b"POST /v1/probe HTTP/1.1\r\n%s" % (b"X: %s\r\n" % (b"y" * 3000) * 1000),
    ],
    ids=["line", "field", "fields", "endless"],
)
async def test_an_oversized_http_head_is_refused_and_counted(head: bytes) -> None:
    boris = FakeService()
    async with serving(boris) as transport:
        with suppress(ConnectionError):  # it is not read to its end
            assert not (await raw_reply(transport, head)).startswith(b"HTTP/1.1 200")
        await come_true(lambda: boris.faults)
    assert [fault[:9] for _, fault in boris.faults] == ["not HTTP:"]


@pytest.fixture(scope="module")
def bomb() -> bytes:
    """64 MiB of zeros in 64 kB."""
    return gzip.compress(bytes(64 << 20))


@pytest.mark.slow
@pytest.mark.parametrize("coding", ["gzip", "deflate", "br", "zstd"])
async def test_a_compressed_body_is_never_inflated(coding: str, bomb: bytes) -> None:
    boris = FakeService()
    fields = b"Content-Encoding: %s\r\n" % coding.encode()
    tracemalloc.start()
    try:
        async with serving(boris) as transport:
            reply = await raw_reply(transport, post(bomb, "probe", more=fields))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert reply.startswith(b"HTTP/1.1 400 ")
    assert boris.faults[0][1].startswith("header has ")
    assert peak < 4 << 20


async def test_cross_site_browser_requests_are_forbidden():
    boris = FakeService()
    async with serving(boris) as transport, aiohttp.ClientSession() as browser:
        home = f"http://127.0.0.1:{transport.port}/v1"
        async with browser.get(f"{home}/status", headers={"Host": "evil.example"}) as reply:
            assert reply.status == 403
            assert "use its IP address" in await reply.text()
        async with browser.get(
            f"{home}/status", headers={"Origin": "http://evil.example"}
        ) as reply:
            assert reply.status == 403
        async with browser.get(f"{home}/status") as reply:
            assert reply.status == 200
        result = {"Origin": "http://evil.example", "Content-Type": "text/plain"}
        async with browser.post(f"{home}/probe", data=PROBE, headers=result) as reply:
            assert reply.status == 403
    assert boris.received == []
