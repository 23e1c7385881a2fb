"""The transport tells whether a request's bytes move, so that only a stalled one is given up."""

import asyncio
import socket

import pytest

from p2pfl.ports import REQUEST_PROGRESS, RequestProgress
from p2pfl.runtime.work import inactivity_timeout
from tests.lan.transport.test_http import come_true, encoded, exchange, packet, serving


@pytest.fixture
def listener():
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.bind(("127.0.0.1", 0))
        sock.listen()
        sock.setblocking(False)
        yield sock


def request(client, listener):
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    return client.request(address, packet(exchange(encoded(15_000))))


@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="needs Linux's TCP_INFO")
async def test_progress_follows_a_slow_reader_after_the_kernel_has_taken_the_request(listener):
    loop, readings = asyncio.get_running_loop(), set()
    REQUEST_PROGRESS.set(progress := RequestProgress())
    async with serving() as client, asyncio.TaskGroup() as group:
        call = group.create_task(request(client, listener))
        peer, _ = await loop.sock_accept(listener)
        with peer:
            for _ in range(3):
                left = 12_000
                while left:
                    left -= len(await loop.sock_recv(peer, left))
                await come_true(lambda: progress.read() not in readings)
                readings.add(progress.read())
            call.cancel()
    assert len(readings - {None}) == 3


async def test_a_request_that_nobody_reads_is_given_up(listener):
    async with serving() as client:
        with pytest.raises(TimeoutError):
            async with inactivity_timeout(0.1, 3600):
                await request(client, listener)
