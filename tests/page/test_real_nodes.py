"""Real nodes in a real browser: a new status field, a lock-out, and the proxy of `p2pfl page`."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner

from p2pfl.cli import cli
from p2pfl.dashboard import view
from p2pfl.node import status
from tests.access.devices import Devices
from tests.dashboard.page_nodes import live_node
from tests.dashboard.test_proxy import KEY, proxied
from tests.page.visit import REFUSED, TIMEOUT_MS

pytestmark = pytest.mark.asyncio(loop_scope="module")


class Tab:
    """A tab that collects the browser's errors."""

    def __init__(self, page: Any) -> None:
        self.page = page
        self.errors: list[str] = []
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", lambda message: self.errors.append(message.text))

    async def shows(self, element: str, text: str) -> None:
        """Until the element with this id has the text somewhere in it."""
        await self.page.wait_for_function(
            "([id, text]) => document.getElementById(id)?.textContent.includes(text)",
            arg=[element, text],
        )

    async def opens(self, link: str) -> None:
        await self.page.goto(link)
        await self.shows("state", "live")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(chromium: str) -> AsyncIterator[Any]:
    from playwright.async_api import async_playwright

    async with async_playwright() as playwright:
        yield await playwright.chromium.connect_over_cdp(chromium)


async def tab(context: Any) -> Tab:
    return Tab(await context.new_page())


@asynccontextmanager
async def site(host: str, body: str) -> AsyncIterator[str]:
    """Serve a page of another site; gives its URL."""

    async def reply(_: web.BaseRequest) -> web.Response:
        page = f"<!doctype html><link rel=icon href=data:,>{body}"
        return web.Response(text=page, content_type="text/html")

    async with RawTestServer(reply) as server:
        yield f"http://{host}:{server.port}/"


async def test_a_new_status_field_takes_two_entries_and_appears_everywhere(
    browser: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # one entry in node/status.py, and one in dashboard/view.py
    charge = {"anna": 0.125, "boris": 0.875}
    monkeypatch.setitem(status.FIELDS, "battery", lambda node: charge[node.config.name])
    field = view.Field("battery", "battery", "state of charge", "ratio")
    monkeypatch.setattr(view, "FIELDS", (*view.FIELDS[:2], field, *view.FIELDS[2:]))

    async with (
        live_node("anna") as anna,
        live_node("boris", anna),
        await browser.new_context() as context,
    ):

        async def p2pfl(*arguments: str) -> str:
            return (await asyncio.to_thread(CliRunner().invoke, cli, [*arguments, anna.url])).stdout

        page = (await tab(context)).page
        await page.goto(f"{anna.url}#protocol")
        await page.wait_for_selector("td[data-key=battery] >> text=0.875")  # came by gossip
        column = ["battery", "0.125", "0.875"]
        assert await page.locator("[data-key=battery]").all_text_contents() == column
        table = (await p2pfl("watch", "--once")).splitlines()
        assert [line.split()[2] for line in table[3:6]] == column
        metrics = await context.request.get(f"{anna.url}/metrics")
        assert "\np2pfl_battery_ratio 0.125\n" in await metrics.text()
        nodes = json.loads(await p2pfl("watch", "--json"))["nodes"]
        assert {node["name"]: node["battery"] for node in nodes} == charge
        assert json.loads(await p2pfl("status", "--json"))["battery"] == 0.125


async def test_a_proxied_page_survives_a_restart_of_its_node(browser: Any) -> None:
    """From a link at `localhost`, which is another site than `127.0.0.1`."""
    async with await browser.new_context() as context:
        async with live_node("anna", swarm_key=KEY) as anna:
            at, port = anna.transport.address, anna.transport.port
            async with proxied(at) as (proxy, (page,)):
                link = f'<a href="{proxy.once(page)}">the swarm</a>'
                async with site("localhost", link) as start:
                    seen = await tab(context)
                    await seen.page.goto(start)
                    await seen.page.click("a")
                    await seen.page.wait_for_url(page)
                await seen.shows("state", "live")
                await seen.shows("swarm", "kitchen")
                assert "anna" in await seen.page.title()
                second = await tab(context)
                await second.opens(page)
                assert seen.errors == second.errors == []
                await anna.stop()
                await seen.shows("state", "the node has stopped")
                async with live_node("anna", swarm_key=KEY, port=port, incarnation=2):
                    await seen.shows("state", "live")
                    await seen.shows("facts", "start 2")
        await seen.shows("state", "the node has stopped")
        assert [text for text in seen.errors if REFUSED not in text] == []
        assert await context.cookies() == []


async def test_an_open_page_follows_a_lock_out_and_tells_when_its_command_has_ended(
    browser: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    async with Devices(tmp_path) as devices, await browser.new_context() as context:
        await devices.meet("anna", "laptop")
        command = sys.executable, "-m", "p2pfl", "page", str(devices.paths["anna"])
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
        try:
            assert process.stdout is not None
            seen = await tab(context)
            await seen.opens((await process.stdout.readline()).decode().strip())
            await seen.shows("members-body", "laptop")
            await devices.lock_out("anna", "laptop")
            await seen.shows("members-body", "locked out")
            await seen.shows("state", "live")
        finally:
            process.terminate()
            await process.communicate()
        await seen.shows("state", "the command that served this page has ended")
        await seen.shows("since", "old")
        assert [text for text in seen.errors if REFUSED not in text] == []


async def test_a_page_at_another_port_of_this_device_gets_nothing(browser: Any) -> None:
    """Not even one that knows the address."""
    async with (
        live_node("anna", swarm_key=KEY) as anna,
        proxied(anna.transport.address) as (_, (page,)),
        await browser.new_context() as context,
        site("127.0.0.1", "another program") as other,
    ):
        theirs = await tab(context)
        await theirs.page.goto(other)
        for mode in ("cors", "no-cors"):
            http_client = f"""fetch("{page}v1/view", {{ mode: "{mode}", credentials: "include" }})
                .then((answer) => answer.text(), () => "")"""
            assert await theirs.page.evaluate(http_client) == ""
        await theirs.page.evaluate(f"""new Promise((done) => {{
            const frame = document.createElement("iframe");
            frame.onload = done;
            frame.src = "{page}";
            document.body.append(frame);
        }})""")
        framed = theirs.page.frames[1]
        assert await framed.locator("#state").count() == 0
        assert "anna" not in await framed.evaluate("document.documentElement.textContent")
