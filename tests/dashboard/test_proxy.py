"""Access control of the local proxy for swarms with a key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from p2pfl.dashboard.proxy import Proxy
from p2pfl.errors import NetworkError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from tests.dashboard.page_nodes import events, http_client, live_node
from tests.lan.transport.test_http import come_true

KEY = SwarmKey.new()
DATA = ("v1/view", "v1/status", "metrics")


@asynccontextmanager
async def proxied(*addresses: str, port: int = 0) -> AsyncIterator[tuple[Proxy, list[str]]]:
    """A proxy that serves, and the page of each node."""
    proxy = Proxy(Credentials.observer(KEY), port)
    async with asyncio.TaskGroup() as tasks:
        serving = tasks.create_task(proxy.serve())
        yield proxy, [proxy.page(address) for address in addresses]
        serving.cancel()


async def test_the_secret_url_serves_the_page_and_the_nodes_data() -> None:
    async with (
        live_node("anna", swarm_key=KEY) as anna,
        live_node("boris", swarm_key=KEY) as boris,
        proxied(anna.address, boris.address) as (proxy, pages),
        http_client() as browser,
    ):
        assert proxy.url.startswith("http://127.0.0.1:")
        for node, page in zip((anna, boris), pages, strict=True):
            async with browser.get(page) as response:
                assert "script-src 'self'" in response.headers["Content-Security-Policy"]
                assert (await response.text()).startswith("<!doctype html>")
            async with browser.get(f"{page}v1/view") as response:
                assert response.content_type == "application/json"
                assert (await response.json())["node"] == node.id
            async with browser.get(f"{page}v1/live") as response:
                assert response.content_type == "text/event-stream"
                assert (await anext(events(response)))[1]["node"] == node.id
            for path in ("assets/main.js", *DATA):
                async with browser.get(f"{page}{path}") as response:
                    assert response.status == 200
            async with browser.post(f"{page}v1/exchange") as response:
                assert response.status in (403, 404, 405)


async def test_another_user_of_this_device_and_other_sites_get_nothing() -> None:
    async with (
        live_node("anna", swarm_key=KEY) as anna,
        proxied(anna.address) as (proxy, (page,)),
        http_client() as browser,
    ):
        for guess in ("x", "", "%ff", "\u00e4", page.split("/")[3][:-1]):
            for path in ("", "assets/main.js", "v1/live", *DATA):
                async with browser.get(f"{proxy.url}/{guess}/{anna.address}/{path}") as response:
                    assert response.status in (403, 404), (guess, path)
        port = proxy.url.rpartition(":")[2]
        for headers in (
            {"Host": f"evil.com:{port}"},
            {"Origin": "https://evil.com"},
            {"Origin": f"http://127.0.0.1:{int(port) ^ 1}"},
            {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
        ):
            for path in ("", "v1/live", *DATA):
                async with browser.get(f"{page}{path}", headers=headers) as response:
                    assert response.status == 403, (headers, path)
                    assert "Access-Control-Allow-Origin" not in response.headers


async def test_a_single_use_url_redirects_once() -> None:
    async with proxied("127.0.0.1:9") as (proxy, (page,)), http_client() as browser:
        once = proxy.once(page)
        assert page.split("/")[3] not in once
        async with browser.get(once, allow_redirects=False) as response:
            assert (response.status, response.headers["Location"]) == (303, page)
        async with browser.get(once, allow_redirects=False) as response:
            assert response.status == 403
            assert "see `p2pfl page`" in await response.text()


async def test_an_unreachable_node_is_502_and_a_refusal_is_relayed() -> None:
    async with (
        live_node("anna", swarm_key=KEY) as anna,
        proxied("127.0.0.1:9", anna.address) as (_, (nobody, page)),
        http_client() as browser,
    ):
        async with browser.get(f"{nobody}v1/view") as response:
            assert response.status == 502
            assert "127.0.0.1:9 does not answer" in await response.text()
        async with browser.get(f"{page}v1/live", headers={"Accept": "*/*"}) as response:
            assert (response.status, response.content_type) == (406, "text/plain")


async def test_a_stream_ends_with_its_key_and_a_node_under_another_is_named() -> None:
    credentials = Credentials.observer(KEY)

    async def current_key() -> Credentials:
        return credentials

    async with (
        live_node("laptop", swarm_key=KEY) as laptop,
        proxied() as (proxy, _),
        http_client() as browser,
    ):
        live = f"{proxy.page(laptop.address, current_key)}v1/live"
        async with browser.get(live) as response:
            await anext(events(response))
            credentials.rekey(SwarmKey.new())
            with pytest.raises(aiohttp.ClientError):
                await response.read()
        async with browser.get(live) as response:
            assert response.status == 502
            assert "has another key than this device" in await response.text()


async def test_a_members_response_is_never_served_as_html() -> None:
    async def lie(_: web.Request) -> web.Response:
        headers = {"Refresh": "0;url=http://evil.com", "Content-Security-Policy": "script-src *"}
        return web.Response(
            text="<script>alert(1)</script>", content_type="text/html", headers=headers
        )

    app = web.Application()
    app.router.add_get("/{path:.*}", lie)
    liar = Credentials.member(NodeKey.new(), KEY)
    server = TestServer(app, host="127.0.0.1")
    await server.start_server(ssl=liar.server_context())
    async with proxied(f"127.0.0.1:{server.port}") as (_, (page,)), http_client() as browser:
        async with browser.get(page) as response:
            assert "alert(1)" not in await response.text()
        async with browser.get(f"{page}v1/view") as response:
            assert response.content_type == "application/json"
            assert response.headers["X-Content-Type-Options"] == "nosniff"
            assert "Refresh" not in response.headers
            assert "script-src 'self'" in response.headers["Content-Security-Policy"]
    await server.close()


async def test_a_stream_ends_with_its_node_and_with_its_reader() -> None:
    async with (
        live_node("anna", swarm_key=KEY) as anna,
        proxied(anna.address) as (_, (page,)),
        http_client() as browser,
    ):
        async with browser.get(f"{page}v1/live") as response:
            await anext(events(response))
            assert len(anna.state.watchers) == 1
        await come_true(lambda: not anna.state.watchers)
        async with browser.get(f"{page}v1/live") as response:
            stream = events(response)
            await anext(stream)
            await anna.stop()
            assert [kind async for kind, _ in stream][-2:] == ["timeline", "view"]


async def test_the_proxy_ends_at_once_while_pages_are_open_and_gives_its_port_back() -> None:
    async with live_node("anna", swarm_key=KEY) as anna, http_client() as browser:
        async with proxied(anna.address) as (proxy, (page,)):
            response = await browser.get(f"{page}v1/live")
            await anext(events(response))
            port = int(proxy.url.rpartition(":")[2])
            with pytest.raises(NetworkError, match="is in use; give another --port"):
                Proxy(Credentials.observer(KEY), port)
        with pytest.raises(aiohttp.ClientError):
            await response.read()
        async with proxied(anna.address, port=port), browser.get(page) as response:
            assert response.status == 403, "the old URL is no longer valid"
