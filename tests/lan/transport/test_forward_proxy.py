"""Peers behind a company's proxy, and peers that stay direct although there is one."""

from __future__ import annotations

import asyncio
import os
import socket
from base64 import b64decode
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.config import LimitsConfig
from p2pfl.core.wire.messages import Ack, Rumour, Status
from p2pfl.errors import ConfigError, PeerUnreachable
from p2pfl.lan.addresses import StaticPeers
from p2pfl.lan.transport import forward_proxy
from p2pfl.lan.transport.forward_proxy import ForwardProxy, Route, configured_proxy, routes_to
from p2pfl.lan.transport.http import HttpTransport
from p2pfl.lan.transport.status_request import request_statuses
from p2pfl.ports import Checkpoint
from tests.lan.live import running
from tests.lan.names import resolve_only
from tests.lan.test_tls import ANNA, BORIS, THEIRS, keyed, member, probe_from, service_of
from tests.lan.transport.connect_proxy import ConnectProxy
from tests.lan.transport.test_http import closed_port, come_true
from tests.node.swarm import Quadratic

HUB = "hub.test:443"
LOGIN = "clinic:p@ss/w#rd"


@pytest.fixture(autouse=True)
def names(monkeypatch):
    for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(variable)
    return resolve_only(monkeypatch)


@asynccontextmanager
async def anna_behind(url, no_proxy=""):
    anna = member("anna")
    with closing(HttpTransport("127.0.0.1", 0, LimitsConfig(), credentials=anna)) as transport:
        transport.proxy = ForwardProxy.parse(url, no_proxy)
        async with transport.serve(service_of(anna)):
            yield transport


@pytest.mark.parametrize(
    ("url", "address", "login"),
    [
        ("http://proxy.corp:3128/", "proxy.corp:3128", ""),
        ("proxy.corp:8080", "proxy.corp:8080", ""),
        ("HTTP://[fd00::1]", "[fd00::1]:80", ""),
        ("http://CORP%5Canna:p%40ss@10.0.0.1:3128", "10.0.0.1:3128", "CORP\\anna:p@ss"),
        (f"http://{LOGIN}@proxy:3128", "proxy:3128", LOGIN),
    ],
)
def test_a_proxy_is_read_as_people_write_it(url, address, login):
    proxy = ForwardProxy.parse(url)
    assert proxy.address == address
    assert b64decode(proxy.authorization.removeprefix("Basic ")).decode() == login
    assert "Basic" not in repr(proxy)


@pytest.mark.parametrize("url", ["socks5://a:secret@proxy:1080", "http://a:secret@proxy:port", "@"])
def test_an_unusable_variable_is_reported_without_its_password(url, monkeypatch, caplog):
    with pytest.raises(ConfigError, match="expected http://HOST:PORT"):
        ForwardProxy.parse(url)
    monkeypatch.setenv("HTTPS_PROXY", url)
    assert configured_proxy() is None
    assert "connecting without a proxy" in caplog.text
    assert "secret" not in caplog.text


def test_all_proxy_counts_unless_there_is_one_for_https(monkeypatch):
    monkeypatch.setenv("ALL_PROXY", "all.corp:3128")
    assert configured_proxy() == ForwardProxy("all.corp:3128", source="ALL_PROXY")
    monkeypatch.setenv("HTTPS_PROXY", "https.corp:3128")
    assert configured_proxy() == ForwardProxy("https.corp:3128")


async def test_without_variables_the_systems_proxy_and_its_exceptions_count(monkeypatch):
    monkeypatch.setattr(forward_proxy, "getproxies", lambda: {"https": "http://proxy.corp:8080"})
    monkeypatch.setattr(forward_proxy, "proxy_bypass", lambda host: host == "near.test")
    proxy = configured_proxy()
    assert proxy.address == "proxy.corp:8080"
    assert await routes_to("near.test", 443, proxy) == [DIRECT]
    assert await routes_to("hub.test", 443, proxy) == [PROXY, DIRECT]


DIRECT, PROXY = Route.DIRECT, Route.PROXY


@pytest.mark.parametrize(
    ("host", "no_proxy", "routes"),
    [
        ("127.0.0.1", "", [DIRECT]),
        ("fe80::1%2", "", [DIRECT]),
        ("172.31.254.9", "", [DIRECT, PROXY]),
        ("gpu.lab.test", "", [DIRECT, PROXY]),
        ("pi.local", "", [DIRECT, PROXY]),
        ("203.0.113.7", "", [PROXY, DIRECT]),
        ("hub.test", "", [PROXY, DIRECT]),
        ("hub.test", "*", [DIRECT]),
        ("hub.test", "a.example, .TEST", [DIRECT]),
        ("hub.test", "*.test", [DIRECT]),
        ("hub.test", "hub.test.", [DIRECT]),
        ("hub.test", "hub.test:443", [DIRECT]),
        ("hub.test", "hub.test:80,ub.test", [PROXY, DIRECT]),
        ("203.0.113.7", "203.0.113.0/24", [DIRECT]),
        ("203.0.113.7", "113.7", [PROXY, DIRECT]),
        ("2001:db8::7", "[2001:db8::7]:443", [DIRECT]),
    ],
)
async def test_the_routes_depend_on_where_a_host_is(host, no_proxy, routes, names):
    names["gpu.lab.test"] = "10.254.3.4"
    assert await routes_to(host, 443, ForwardProxy.parse("proxy:3128", no_proxy)) == routes


async def test_a_name_that_only_the_proxy_knows_is_reached_over_one_tunnel():
    async with (
        keyed(member("boris")) as hub,
        ConnectProxy({HUB: hub.address}, LOGIN).serving() as proxy,
        anna_behind(f"http://{LOGIN}@{proxy.address}") as anna,
    ):
        for _ in range(3):
            reply = await anna.request(HUB, probe_from(ANNA))
            assert (reply.address, type(reply.body)) == (HUB, Ack)
        await anna.request(hub.address, probe_from(ANNA))
    assert proxy.asked == [HUB], "one tunnel, and none for the peer on this device"


async def test_a_tunnel_that_opens_too_late_for_its_request_serves_the_next():
    gate = asyncio.Event()
    async with (
        keyed(member("boris")) as hub,
        ConnectProxy({HUB: hub.address}, gate=gate).serving() as proxy,
        anna_behind(proxy.address) as anna,
    ):
        async with asyncio.TaskGroup() as tasks:
            first = tasks.create_task(anna.request(HUB, probe_from(ANNA)))
            await come_true(lambda: proxy.asked)
            first.cancel()
        gate.set()
        await come_true(lambda: not anna._outgoing._opening)
        assert isinstance((await anna.request(HUB, probe_from(ANNA))).body, Ack)
    assert proxy.asked == [HUB]


async def test_a_tunnel_that_fails_too_late_for_its_request_logs_nothing(caplog):
    gate = asyncio.Event()
    with closed_port() as gone:
        async with (
            ConnectProxy({HUB: gone}, LOGIN, gate=gate).serving() as proxy,
            anna_behind(f"http://{LOGIN}@{proxy.address}") as anna,
        ):
            async with asyncio.TaskGroup() as tasks:
                first = tasks.create_task(anna.request(HUB, probe_from(ANNA)))
                await come_true(lambda: proxy.asked)
                first.cancel()
            gate.set()
            await come_true(lambda: not anna._outgoing._opening)
    assert caplog.text == ""


async def test_a_lookup_that_fails_too_late_for_its_request_logs_nothing(monkeypatch, caplog):
    asked, gate = asyncio.Event(), asyncio.Event()

    async def getaddrinfo(*_, **options):
        asked.set()
        await gate.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
    async with keyed(member("anna")) as anna:
        async with asyncio.TaskGroup() as tasks:
            first = tasks.create_task(anna.request(HUB, probe_from(ANNA)))
            await asked.wait()
            first.cancel()
        gate.set()
        with pytest.raises(PeerUnreachable, match="name resolution"):
            await anna.request(HUB, probe_from(ANNA))
    assert caplog.text == ""


async def test_a_success_other_than_200_is_not_called_a_refusal():
    async with (
        keyed(member("boris")) as hub,
        ConnectProxy({HUB: hub.address}, status=204).serving() as proxy,
        anna_behind(proxy.address) as anna,
    ):
        with pytest.raises(PeerUnreachable, match="answers 204 in place of 200; put a relay"):
            await anna.request(HUB, probe_from(ANNA))


@pytest.mark.slow
async def test_a_large_model_is_mixed_through_the_tunnel():
    ones = np.ones(1_000_000, np.float32)
    config = {"gossip": {"codec": "float32"}}
    anna = HttpTransport("127.0.0.1", 0, LimitsConfig(), credentials=member("anna"))
    async with (
        running(config, member("boris"), **resting_at(ones)) as hub,
        ConnectProxy({HUB: hub.transport.address}).serving() as proxy,
    ):
        anna.proxy = ForwardProxy.parse(proxy.address)
        site = {"transport": anna, "discovery": StaticPeers([HUB])}
        async with running(config, member("anna"), **site, **resting_at(3 * ones)) as node:
            await come_true(lambda: np.allclose(node.state.x, 2, atol=0.5))
    assert set(proxy.asked) == {HUB}


def resting_at(model):
    saved = Checkpoint(model.copy(), None, None, 1000, 1000, 10)
    return {"learner": Quadratic(model, 0.0), "saved": saved}


@pytest.mark.parametrize(
    ("login", "scheme", "target", "why"),
    [
        ("", "Basic", HUB, r"wants a password \(407\); put USER:PASSWORD@ before its host"),
        ("clinic:secret@", "Basic", HUB, "refuses this password"),
        (f"{LOGIN}@", "NTLM", HUB, "wants a login other than Basic"),
        (f"{LOGIN}@", "Basic", "hub.test:4000", "forbids it .403.; have hub.test:4000 allowed"),
        (f"{LOGIN}@", "Basic", "gone.test:443", "cannot reach it .502."),
        (f"{LOGIN}@", "Basic", "other.test:443", "if the proxy inspects TLS"),
    ],
)
async def test_a_refusal_of_the_proxy_names_the_fix(login, scheme, target, why):
    with closed_port() as gone:
        async with keyed(member("stranger", THEIRS)) as other:
            allowed = {"gone.test:443": gone, "other.test:443": other.address}
            async with (
                ConnectProxy(allowed, LOGIN, scheme).serving() as proxy,
                anna_behind(f"http://{login}{proxy.address}") as anna,
            ):
                with pytest.raises(PeerUnreachable, match=why) as raised:
                    await anna.request(target, probe_from(ANNA))
    assert "secret" not in str(raised.value)
    assert "p@ss" not in str(raised.value)


@pytest.fixture
def far_name(monkeypatch, names):
    """`hub.test` is this device, but counts as a host on the internet."""
    names["hub.test"] = "127.0.0.1"
    monkeypatch.setattr(forward_proxy, "local_networks", list)


@pytest.mark.usefixtures("far_name")
async def test_a_peer_that_the_proxy_forbids_is_reached_directly_from_then_on():
    async with (
        keyed(member("boris")) as hub,
        ConnectProxy({}).serving() as proxy,
        anna_behind(proxy.address) as anna,
    ):
        for _ in range(2):
            reply = await anna.request(f"hub.test:{hub.port}", probe_from(ANNA))
            assert reply.address == hub.address
    assert len(proxy.asked) == 1


@pytest.mark.usefixtures("far_name")
async def test_after_a_proxy_that_hangs_the_next_request_goes_direct():
    accepted = asyncio.Queue()
    silent = await asyncio.start_server(lambda _, writer: accepted.put_nowait(writer), "127.0.0.1")
    url = "{}:{}".format(*silent.sockets[0].getsockname())
    async with silent, keyed(member("boris")) as hub, anna_behind(url) as anna:
        async with asyncio.TaskGroup() as tasks:
            first = tasks.create_task(anna.request(f"hub.test:{hub.port}", probe_from(ANNA)))
            (await accepted.get()).close()
            first.cancel()
        assert (await anna.request(f"hub.test:{hub.port}", probe_from(ANNA))).address == hub.address
    assert accepted.empty()


async def test_commands_read_a_status_through_the_proxy(monkeypatch):
    boris = service_of(member("boris"))
    boris.status = lambda: {"node": BORIS}
    async with (
        keyed(member("boris"), boris) as hub,
        ConnectProxy({HUB: hub.address}).serving() as proxy,
    ):
        monkeypatch.setenv("HTTPS_PROXY", proxy.address)
        good, bad = await request_statuses([HUB, "hub.test:4000"], member("anna"), 20.0)
    assert (good.outcome, bad.outcome) == ("node", "proxy")


async def test_a_name_never_gets_into_a_rumour_and_its_death_is_not_taken_for_a_leave():
    known = Rumour("c" * 8, (HUB, "203.0.113.7:443"), Status.DEAD, 1)
    alive = Rumour("d" * 8, (HUB,), Status.ALIVE, 1)
    dead = Rumour("e" * 8, (HUB,), Status.DEAD, 1)
    async with keyed(member("anna")) as anna, keyed(member("boris")) as boris:
        sent = replace(probe_from(ANNA), rumours=(known, alive, dead))
        echoed = await anna.request(boris.address, sent)
    assert [rumour.addresses for rumour in echoed.rumours] == [("203.0.113.7:443",), ()]
