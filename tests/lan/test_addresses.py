"""Address parsing, addresses received from peers, and static peers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core.wire.messages import Packet, Probe, Rumour, Status
from p2pfl.errors import ConfigError
from p2pfl.lan.addresses import Endpoints, StaticPeers, canonical, endpoints_of, join, parse
from p2pfl.ports import PeerAnnouncement


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.168.1.5:4000", ("192.168.1.5", 4000)),
        ("laptop.local.:65535", ("laptop.local.", 65535)),
        ("my_box-2.lan:80", ("my_box-2.lan", 80)),
        ("[fe80::1%eth0]:4000", ("fe80::1%eth0", 4000)),
        ("  10.0.0.1:4000 ", ("10.0.0.1", 4000)),
    ],
)
def test_an_address_is_split_into_host_and_port(text: str, expected: tuple[str, int]) -> None:
    assert parse(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        *("", "laptop", "192.168.1.5", "[fd00::5]", "laptop:", "laptop:http", "laptop:٣", ":4000"),
        *("laptop:0", "laptop:65536", "laptop:123456789", "laptop:-1", "http://laptop:4000"),
        *("fd00::5:4000", "fd00::5", "[laptop]:4000", "[fd00::5]4000", "a b:4000", "a..b:4000"),
        *("999.1.1.1:4000", "1.2.3:4000", f"{'a' * 64}.b:80", f"b.{'a' * 64}:80"),
        f"[::1%{'x' * 60}]:80",
    ],
)
def test_an_invalid_address_is_an_error_with_an_example(text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        StaticPeers(["10.0.0.1:4000", text])
    assert str(caught.value).startswith(
        f"'{text}' is not an address, expected HOST:PORT as in 192."
    )


@settings(max_examples=50)
@given(st.text() | st.builds(join, st.ip_addresses().map(str), st.integers(1, 65535)))
def test_any_text_is_an_address_or_a_config_error(text: str) -> None:
    try:
        host, port = parse(text)
    except ConfigError:
        return
    assert parse(join(host, port)) == (host, port)


async def test_static_peers_are_announced_once_in_order_before_discovered_ones() -> None:
    class Others:
        is_closed = False

        async def events(self) -> AsyncIterator[PeerAnnouncement]:
            try:
                yield PeerAnnouncement(("c:3",))
                await asyncio.Event().wait()
            finally:
                self.is_closed = True

    others, named = Others(), ["b:2", "[FD00::5]:1", "b:2", "a:1"]
    async with aclosing(StaticPeers(named, others).events()) as events:
        found = [(await anext(events)).addresses[0] for _ in range(4)]
    assert found == ["b:2", "[FD00::5]:1", "a:1", "c:3"]
    assert others.is_closed
    async with aclosing(StaticPeers(["a:1"]).events()) as events:
        await anext(events)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 0.01)


# --- addresses from peers ------------------------------------------------------------------------


LAN, LINK = Endpoints(ip_address("10.0.0.7"), False), Endpoints(ip_address("fe80::7%eth0"), False)
OLD_LINK = Endpoints(ip_address("169.254.0.7"), False)
HERE, HERE_BY_LAN = (
    Endpoints(ip_address("127.0.0.1"), True),
    Endpoints(ip_address("10.0.0.1"), True),
)


def as_received(ends: Endpoints, address: str) -> tuple[str, tuple[str, ...]]:
    """The address after translation, as the sender's own and in a rumour."""
    rumour = Rumour("b" * 8, (address,), Status.ALIVE, 1)
    packet = Packet("kitchen", "9a8b7c6d5e4f3a2b", "a" * 8, address, 1, Probe(), rumours=(rumour,))
    seen = ends.packet(packet)
    return seen.address, seen.rumours[0].addresses


@pytest.mark.parametrize(
    ("ends", "address", "seen"),
    [
        (LAN, "10.0.0.9:4000", "10.0.0.9:4000"),
        (LAN, "0.0.0.0:4000", "10.0.0.7:4000"),
        (LAN, "127.0.0.1:4000", "10.0.0.7:4000"),
        (LAN, "[::1]:4000", "10.0.0.7:4000"),
        (HERE, "127.0.0.1:4000", "127.0.0.1:4000"),
        (HERE_BY_LAN, "127.0.0.1:4000", "127.0.0.1:4000"),
        (LINK, "[fe80::9]:4000", "[fe80::9%eth0]:4000"),
        (OLD_LINK, "169.254.0.9:4000", "169.254.0.9:4000"),
    ],
)
def test_loopback_and_link_local_addresses_are_resolved_relative_to_the_sender(
    ends: Endpoints, address: str, seen: str
) -> None:
    assert as_received(ends, address) == (seen, (seen,))


@pytest.mark.parametrize("address", ["169.254.169.254:80", "[fe80::9]:4000"])
def test_link_local_addresses_from_another_link_are_dropped(address: str) -> None:
    port = address.rpartition(":")[2]
    assert as_received(LAN, address) == (f"10.0.0.7:{port}", ())


def test_addresses_are_written_as_peers_accept_them() -> None:
    assert canonical("[FD00:0::5]:4000") == "[fd00::5]:4000"
    assert canonical("[::ffff:10.0.0.5]:4000") == "10.0.0.5:4000"
    ends = {"peername": ("fe80::9", 50000, 0, 2), "sockname": ("fe80::1", 4000, 0, 2)}
    over_link = endpoints_of(SimpleNamespace(get_extra_info=ends.get))
    assert over_link == Endpoints(ip_address("fe80::9%2"), is_local=False)
