"""A node listens only on the addresses of its interfaces, and follows them."""

import asyncio
import socket
import sys
from ipaddress import IPv4Interface

import pytest

import p2pfl
from p2pfl.errors import NetworkError
from p2pfl.lan.interfaces import Interface, Verdict, select
from p2pfl.lan.transport import sockets
from tests.lan.transport.test_http import come_true

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")


@pytest.fixture
def addresses(monkeypatch):
    """Two made-up interfaces, whose addresses are on loopback."""
    addresses = {"eth0": ["127.0.0.2"], "wlan0": ["127.0.0.3"]}

    def present(wanted):
        found = [
            Interface(name, 0, tuple(map(IPv4Interface, ips)), Verdict.USED)
            for name, ips in addresses.items()
        ]
        return select(found, wanted, needs_all=False)

    monkeypatch.setattr(sockets, "present", present)
    monkeypatch.setattr(sockets, "_POLL_S", 0.01)
    return addresses


def reached(port):
    def accepts(last):
        with socket.socket() as probe:
            return probe.connect_ex((f"127.0.0.{last}", port)) == 0

    return set(filter(accepts, range(1, 5)))


async def test_a_node_follows_the_addresses_of_its_interface(addresses, tmp_path):
    options = {"interfaces": ["eth0"], "mdns": False, "step_s": 0.05, "state_dir": tmp_path}
    async with p2pfl.start_node(task="digits-numpy", open=True, **options) as running:
        port = running.node.transport.port
        assert reached(port) == {1, 2}
        addresses["eth0"] = ["127.0.0.4"]
        await come_true(lambda: "127.0.0.4" in running.node.transport._sockets._sockets)
        assert reached(port) == {1, 4}
        reader, writer = await asyncio.open_connection("127.0.0.4", port)
        writer.write(b"GET /v1/status HTTP/1.0\r\nHost: 127.0.0.4\r\n\r\n")
        assert b" 200 " in await reader.readline()
        writer.close()
        await writer.wait_closed()
    assert reached(port) == set()


def test_bind_goes_before_the_interfaces(addresses):
    listening = sockets.ListeningSockets("127.0.0.3", 0, ["eth0"])
    assert reached(listening.port) == {3}
    listening.close()


def test_a_port_that_is_taken_on_one_address_is_refused_on_all(addresses):
    with socket.create_server(("127.0.0.2", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(NetworkError, match="is in use"):
            sockets.ListeningSockets("", port, ["eth0"])
        assert reached(port) == {2}
