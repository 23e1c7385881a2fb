"""The limit for a connection counts only the time in which this node has run."""

import asyncio
import math
import socket
import sys
from contextlib import ExitStack

import pytest

from p2pfl.config import LimitsConfig
from p2pfl.core.wire.messages import Probe
from p2pfl.errors import PeerUnreachable
from p2pfl.lan.transport import http
from p2pfl.runtime.work import STALLED_S
from tests.lan.test_tls import ANNA, member
from tests.lan.transport.test_http import PATIENCE_S, connected, packet, serving

LIMIT_S = 0.05


@pytest.fixture(autouse=True)
def short_limits(monkeypatch):
    monkeypatch.setattr(http, "_CONNECT_S", LIMIT_S)
    monkeypatch.setattr(http, "_CONNECT_TLS_S", LIMIT_S)


@pytest.fixture
def behind_nat():
    """An address that drops attempts to connect, since its queue is full."""
    if sys.platform != "linux":
        pytest.skip("needs Linux, which drops connections to a full queue silently")
    with ExitStack() as sockets:
        listener = sockets.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        sockets.enter_context(socket.create_connection(listener.getsockname()))
        yield f"127.0.0.1:{listener.getsockname()[1]}"


async def test_an_attempt_lasts_while_the_node_is_stalled_and_then_fails(behind_nat):
    loop = asyncio.get_running_loop()
    resumes_at = loop.time() + 10 * LIMIT_S
    STALLED_S.set(lambda: min(loop.time(), resumes_at))
    async with serving() as client:
        with pytest.raises(PeerUnreachable, match="no answer in time"):
            await client.request(behind_nat, packet(Probe()))
    assert loop.time() >= resumes_at


async def test_a_peer_that_has_taken_the_connection_gets_longer_for_its_handshake(monkeypatch):
    monkeypatch.setattr("p2pfl.lan.transport.outgoing._HANDSHAKE_S", 3600)
    monkeypatch.setattr(http, "_CONNECT_TLS_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as stalled:
        async with serving(credentials=member(ANNA)) as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.8):
                    await client.request(f"127.0.0.1:{stalled.getsockname()[1]}", packet(Probe()))


@pytest.mark.parametrize("has_key", [False, True], ids=["request", "handshake"])
async def test_a_stalled_node_waits_longer_for_a_caller_and_then_closes(has_key, monkeypatch):
    monkeypatch.setattr("p2pfl.lan.transport.listener.HANDSHAKE_S", LIMIT_S)
    monkeypatch.setattr("p2pfl.lan.transport.listener._EVERY_S", LIMIT_S)
    loop = asyncio.get_running_loop()
    resumes_at = math.inf
    STALLED_S.set(lambda: min(loop.time(), resumes_at))
    limits = LimitsConfig(idle_timeout_s=LIMIT_S)
    async with (
        serving(credentials=member(ANNA) if has_key else None, limits=limits) as server,
        connected(server) as (reader, _),
        asyncio.timeout(PATIENCE_S),
    ):
        resumes_at = loop.time() + 10 * LIMIT_S
        assert await reader.read() == b""
    assert loop.time() >= resumes_at
