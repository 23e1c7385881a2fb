"""A request to a peer that is restarting leaves no model to the garbage collector.

The collector counts objects and not bytes, so many such models could pile up before it runs.
"""

import asyncio
import gc
import weakref
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest

from p2pfl.core.wire.messages import ShareUpdates
from p2pfl.errors import PeerError
from tests.lan.test_tls import keyed, member
from tests.lan.transport.test_http import SMALL, closed_port, packet, raw_server, serving


@asynccontextmanager
async def gone():
    with closed_port() as address:
        yield address


def breaking_off():
    return raw_server(b"")


@pytest.fixture
def _no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("_no_collector")
@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize("peer", [gone, breaking_off])
async def test_a_failed_request_frees_its_payload_at_once(peer, has_key):
    async def request():
        payload = replace(SMALL, data=SMALL.data.copy())
        with suppress(PeerError):
            await client.request(address, packet(ShareUpdates(0, payload)))
        return weakref.ref(payload.data)

    async with peer() as address, keyed(member("anna")) if has_key else serving() as client:
        sent = await request()
        for _ in range(10):  # for the callbacks that close the connection
            await asyncio.sleep(0)
        assert sent() is None
