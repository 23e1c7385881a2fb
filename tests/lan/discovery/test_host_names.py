"""A site whose proxy allows hosts by name finds the second host by its name."""

import asyncio
from contextlib import AsyncExitStack

import pytest

import p2pfl
from p2pfl.core.replication.documents import DocumentStore
from p2pfl.lan.credentials.keys import SwarmKey
from p2pfl.lan.discovery import host_names
from tests.lan.names import resolve_only
from tests.lan.transport.connect_proxy import ConnectProxy


@pytest.mark.parametrize(
    ("data", "names"),
    [
        (b"hub.test:443", ["hub.test:443"]),
        *(
            (data, [])
            for data in (b"localhost:22", b"pi.local:1", b"127.0.0.1:22", b"a b", b"\xff")
        ),
    ],
)
def test_only_a_name_from_outside_the_lan_is_taken(data, names):
    store = DocumentStore("a" * 32, 1)
    store.publish(host_names.DOCUMENT, data, 0.0)
    assert list(host_names.names_in(store).values()) == names


@pytest.mark.slow
async def test_a_site_calls_the_second_host_by_the_name_that_the_first_passes_on(
    tmp_path, monkeypatch
):
    resolve_only(monkeypatch)
    options = {"key": SwarmKey.new().text, "bind": "127.0.0.1", "mdns": False, "step_s": 0.2}

    def start(name, **more):
        return p2pfl.start_node(task="digits-linear", state_dir=tmp_path / name, **options, **more)

    async with AsyncExitStack() as stack, asyncio.timeout(120):
        proxy = await stack.enter_async_context(ConnectProxy({}).serving())
        first = await stack.enter_async_context(start("first"))
        # port 1 is closed: as behind a firewall, no address of the second host leads to it
        second = start("second", peer=first.address, advertise="hub2.test:1")
        second = await stack.enter_async_context(second)
        proxy.allowed["hub2.test:1"] = second.node.transport.listening
        monkeypatch.setenv("HTTPS_PROXY", proxy.address)
        site = await stack.enter_async_context(start("site", peer=first.address))
        while site.node.peers.last_addresses.get(second.id) != "hub2.test:1":  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert host_names.live_names(first.node) == ["hub2.test:1"]
