"""A node's dashboard on loopback: access control and resource limits."""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import AbstractAsyncContextManager, AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from p2pfl.config import LimitsConfig
from p2pfl.core.wire.messages import Revocation
from p2pfl.dashboard.server import STREAMS, assets, load
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from tests.dashboard.page_nodes import LiveNode, events, http_client, live_node
from tests.lan.transport.test_http import come_true
from tests.platforms import needs_loopback_network

KEY = SwarmKey.new()
PAGES = ("/", "/assets/page.css", "/v1/view", "/metrics")
"""The paths that a browser requests, except the stream."""

LIVE = b"GET /v1/live HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: text/event-stream\r\n\r\n"


async def status(session: aiohttp.ClientSession, url: str, **options: Any) -> int:
    async with session.get(url, allow_redirects=False, **options) as response:
        await response.read()
        return response.status


async def raw_status(anna: LiveNode, target: bytes, host: bytes = b"127.0.0.1") -> int:
    """The HTTP status for a request that no client library would send."""
    reader, writer = await asyncio.open_connection("127.0.0.1", anna.transport.port)
    with closing(writer):
        writer.write(b"GET " + target + b" HTTP/1.1\r\nHost: " + host + b"\r\n\r\n")
        return int((await reader.readline()).split()[1])


# --- the page ------------------------------------------------------------------------------------


async def test_an_open_node_serves_its_page_beside_the_protocol() -> None:
    async with live_node("anna") as anna, http_client() as browser:
        for path in PAGES:
            async with browser.get(f"{anna.url}{path}") as response:
                assert response.status == 200, path
                policy = response.headers["Content-Security-Policy"]
                assert "default-src 'none'; script-src 'self'" in policy
                assert "frame-ancestors 'none'" in policy
                assert response.headers["X-Content-Type-Options"] == "nosniff"
                assert response.headers["Referrer-Policy"] == "no-referrer"
                assert "Access-Control-Allow-Origin" not in response.headers
        async with browser.get(f"{anna.url}/v1/view") as response:
            view = await response.json()
        assert view["node"] == anna.id
        assert view["nodes"][0]["addresses"] == [anna.transport.address]
        assert await status(browser, f"{anna.url}/v1/status") == 200

        # a cached file is not sent again
        async with browser.get(f"{anna.url}/") as response:
            etag, body = response.headers["ETag"], await response.read()
            assert response.headers["Cache-Control"] == "no-cache"
        assert body == assets()["index.html"].data
        async with browser.get(f"{anna.url}/", headers={"If-None-Match": etag}) as response:
            assert (response.status, await response.read()) == (304, b"")
        assert await status(browser, f"{anna.url}/", headers={"If-None-Match": '"x"'}) == 200
        async with browser.head(f"{anna.url}/") as response:
            assert response.headers["Content-Length"] == str(len(body))

        # nothing but the page's files is served
        for name in (
            b"nothing.js",
            b"%2e%2e/view.py",
            b"..%2fview.py",
            b"../view.py",
            b"a%00",
            b"",
        ):
            assert await raw_status(anna, b"/assets/" + name) == 404


def test_the_files_of_the_page_have_their_types_and_a_digest(tmp_path: Path) -> None:
    for name in ("index.html", "a.js", "a.css", "a.svg", "a.py", "notes.txt", ".hidden.js", "x"):
        (tmp_path / name).write_text(name, encoding="utf-8")
    (tmp_path / "folder.js").mkdir()
    found = load(tmp_path)
    assert {name: asset.content_type for name, asset in found.items()} == {
        "index.html": "text/html; charset=utf-8",
        "a.js": "text/javascript; charset=utf-8",
        "a.css": "text/css; charset=utf-8",
        "a.svg": "image/svg+xml",
    }
    assert len({asset.etag for asset in found.values()}) == 4


async def test_cross_site_requests_and_dns_rebinding_are_refused() -> None:
    async with live_node("anna") as anna, http_client() as browser:
        port = anna.transport.port
        rebound = {"Host": f"evil.com:{port}"}
        foreign = {"Origin": "https://evil.com"}
        embedded = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"}
        for path in (*PAGES, "/v1/live"):
            for headers in (rebound, foreign, embedded, {"Origin": "null"}):
                async with browser.get(f"{anna.url}{path}", headers=headers) as response:
                    assert response.status == 403, (path, headers)
                    assert "Set-Cookie" not in response.headers
        async with browser.get(f"{anna.url}/v1/view", headers=rebound) as response:
            assert await response.text() == (
                f"'evil.com:{port}' is not an address of this node: use its IP address, as in "
                "http://192.168.1.7:4000/\n"
            )
        followed = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
        assert await status(browser, f"{anna.url}/", headers=followed) == 200
        own = {"Origin": anna.url, "Host": f"localhost:{port}"}
        assert await status(browser, f"{anna.url}/v1/view", headers=own) == 403
        assert await status(browser, f"{anna.url}/v1/view", headers={"Origin": anna.url}) == 200
        assert await raw_status(anna, b"/v1/view", b"\xff\xfe.com") in (403, 400)
        # nor does what it embeds hold a stream
        for accept in ("*/*", "image/avif,image/webp,*/*;q=0.8", "text/html"):
            assert await status(browser, f"{anna.url}/v1/live", headers={"Accept": accept}) == 406


async def test_no_page_still_serves_json_and_metrics() -> None:
    async with live_node("anna", is_shown=False) as anna, http_client() as browser:
        found = [await status(browser, f"{anna.url}{path}") for path in PAGES]
    assert found == [404, 404, 200, 200]


# --- streams -------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_the_stream_shows_a_peers_exchanges_and_its_departure() -> None:
    async with (
        live_node("anna") as anna,
        live_node("boris", anna) as boris,
        http_client() as browser,
    ):
        seen: dict[str, list[Any]] = {"view": [], "merge": [], "timeline": []}
        flows: list[Any] = []
        async with browser.get(f"{anna.url}/v1/live") as response:
            assert response.headers["Content-Type"] == "text/event-stream"
            assert await response.content.readline() == b"retry: 1000\n"
            async for kind, data in events(response):
                seen[kind].append(data)
                flows = [merge for merge in seen["merge"] if merge["outcome"] == "flow"]
                if flows and len(seen["view"]) > 2 and boris.task.cancelling() == 0:
                    boris.task.cancel()
                # where a machine is busy a goodbye may come too late, and silence tells
                ends = [each for each in seen["timeline"] if each["kind"] in ("left", "dead")]
                if ends and seen["view"][-1]["nodes"][1]["state"] in ("left", "dead"):
                    break
        first, *_, last = seen["view"]
        assert first["node"] == anna.id
        assert flows[0]["peer"] == boris.id
        assert flows[0]["why"].startswith("mixed with weight")
        assert ends[0]["node"] == boris.id
        assert {anna.id, boris.id} in [{link["a"], link["b"]} for link in last["links"]]
        assert last["rates"]["exchanges_per_s"] > 0
        assert last["nodes"][1]["name"] == "boris"
        # later views have only new points
        times = [at for view in seen["view"] for at, *_ in view["curves"]["nodes"].get(anna.id, ())]
        assert times == sorted(set(times))
        assert len(times) >= 3


@needs_loopback_network
async def test_streams_are_limited_and_do_not_block_exchanges(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with (
        live_node("anna", bind="") as anna,
        http_client() as greedy,
        AsyncExitStack() as streams,
    ):
        live = f"{anna.url}/v1/live"
        opened = [await streams.enter_async_context(greedy.get(live)) for _ in range(STREAMS)]
        assert {stream.status for stream in opened} == {200}
        async with greedy.get(live) as response:
            assert response.status == 503
            assert response.headers["Retry-After"] == "5"
            assert "close a page" in await response.text()
        assert await status(greedy, f"{anna.url}/v1/view") == 200
        async with live_node("boris", anna):
            await come_true(lambda: anna.mixed >= 5)
        assert len(anna.state.watchers) == STREAMS
        # a place that is left is free
        opened[0].close()
        await come_true(lambda: len(anna.state.watchers) == STREAMS - 1)
        await streams.enter_async_context(greedy.get(live))
        # an address that holds all of them gives way to another
        other_address = aiohttp.TCPConnector(local_addr=("127.0.0.2", 0))
        async with http_client(connector=other_address) as other, other.get(live) as response:
            assert response.status == 200
            assert (await anext(events(response)))[0] == "view"
    assert not [record for record in caplog.records if record.exc_info], "a disconnect is no error"


async def test_streams_end_at_once_when_the_node_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.lan.transport.listener._SHUTDOWN_S", 600.0)
    async with (
        live_node("anna") as anna,
        http_client() as browser,
        browser.get(f"{anna.url}/v1/live") as response,
    ):
        source = events(response)
        await anext(source)
        stopping = asyncio.gather(anna.stop())
        *_, last, (kind, view) = [(kind, data) async for kind, data in source]
        await stopping
    assert (kind, view["nodes"][0]["state"]) == ("view", "leaving")
    assert last[0] == "timeline"
    assert last[1]["detail"] == "this node stopped: cancelled"


async def stalled_client(anna: LiveNode) -> asyncio.StreamWriter:
    """Inflate the node's view, and connect with a small buffer that is never read."""
    others = {f"192.168.1.9:{port}": "x" * 4000 for port in range(1000)}
    await come_true(lambda: hasattr(anna.state, "status"))
    source = anna.state.status
    anna.state.status = lambda: {**source(), "incompatible": others}
    narrow = socket.socket()
    narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    narrow.setblocking(False)
    await asyncio.get_running_loop().sock_connect(narrow, ("127.0.0.1", anna.transport.port))
    _, writer = await asyncio.open_connection(sock=narrow, limit=1024)
    writer.transport.pause_reading()  # type: ignore[attr-defined]
    return writer


@pytest.mark.slow
@pytest.mark.parametrize(
    "raw_request", [LIVE, 100 * LIVE.replace(b"live", b"view")], ids=["live", "view"]
)
async def test_a_client_that_does_not_read_is_disconnected(
    raw_request: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.lan.transport.bodies.GRACE_S", 0.2)
    async with live_node("anna", limits=LimitsConfig(body_min_bytes_per_s=1e9)) as anna:
        with closing(await stalled_client(anna)) as writer:
            writer.write(raw_request)
            await come_true(lambda: anna.state.status()["refusals"])
        assert list(anna.state.status()["refusals"]["127.0.0.1"].values()) == [1]
        await come_true(lambda: not anna.state.watchers)


async def test_a_stream_that_is_read_is_not_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.lan.transport.bodies.GRACE_S", 0.2)
    limits = LimitsConfig(idle_timeout_s=0.3, body_min_bytes_per_s=1e12)
    async with live_node("anna", limits=limits) as anna, http_client() as browser:
        async with browser.get(f"{anna.url}/v1/live") as response:
            views = (kind async for kind, _ in events(response) if kind == "view")
            # a client that does not read would be cut off by the second check
            assert [await anext(views) for _ in range(4)] == 4 * ["view"]
        assert not anna.state.status()["refusals"]


async def test_a_stream_that_nobody_reads_does_not_hold_up_the_end_of_the_node() -> None:
    async with live_node("anna") as anna:
        with closing(await stalled_client(anna)) as writer:
            writer.write(LIVE)
            await come_true(lambda: anna.state.watchers)
            async with asyncio.timeout(10):
                await anna.stop()


async def test_a_flood_of_requests_shares_cached_views() -> None:
    async with live_node("anna") as anna, http_client() as browser:
        bodies = set()
        began = time.monotonic()
        for _ in range(100):
            async with browser.get(f"{anna.url}/v1/view") as response:
                bodies.add(await response.read())
        took_s = time.monotonic() - began
    assert len(bodies) <= 2 + took_s / 0.5


# --- a swarm with a key ---------------------------------------------------------------------------


def tls_client(credentials: Credentials) -> AbstractAsyncContextManager[aiohttp.ClientSession]:
    """An HTTP client with a certificate."""
    return http_client(connector=aiohttp.TCPConnector(ssl=credentials.client_context()))


async def test_a_keyed_swarm_serves_only_clients_with_its_certificate() -> None:
    now = time.time()
    async with (
        live_node("anna", swarm_key=KEY) as anna,
        tls_client(Credentials.observer(KEY)) as member,
        tls_client(Credentials.reader(KEY, now)) as reader,
        tls_client(Credentials.observer(SwarmKey.new())) as other,
        http_client(connector=aiohttp.TCPConnector(ssl=False)) as stranger,
    ):
        for somebody in (member, reader):
            assert [await status(somebody, f"{anna.url}{path}") for path in PAGES] == [200] * 4
        async with member.get(f"{anna.url}/v1/live") as response:
            assert (await anext(events(response)))[1]["is_keyed"] is True
        for path in (*PAGES, "/v1/live"):
            for nobody in (other, stranger):
                with pytest.raises(aiohttp.ClientError):
                    await status(nobody, f"{anna.url}{path}")
            plain = f"http://127.0.0.1:{anna.transport.port}{path}"
            assert await status(stranger, plain) == 400
        # a read-only certificate cannot use the protocol
        for kind in ("exchange", "queryoutcome", "probe", "pull"):
            async with reader.post(f"{anna.url}/v1/{kind}", data=b"x") as response:
                assert response.status == 403
                assert "has a read-only certificate" in await response.text()


async def test_a_denied_node_loses_its_stream_and_all_access() -> None:
    bad = Credentials.member(NodeKey.new(), KEY)
    async with live_node("anna", swarm_key=KEY) as anna, tls_client(bad) as member:
        async with member.get(f"{anna.url}/v1/live") as stream:
            anna.node.trust.deny(Revocation(bad.node, 0, b""))
            with suppress(aiohttp.ClientError):
                await stream.read()
        for path in ("/", "/v1/status", "/v1/view", "/v1/live", "/metrics"):
            assert await status(member, f"{anna.url}{path}") == 403
