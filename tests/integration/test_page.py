"""The page of a real node, in a real browser, while another one dies, comes back and stops."""

from __future__ import annotations

import shutil

import pytest

from tests.integration.nodes import Nodes, alive

async_api = pytest.importorskip("playwright.async_api", reason="playwright is not installed")

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
TIMEOUT_MS = 90_000
HAS_ROW = """([name, state]) => [...document.querySelectorAll("tbody tr")].some(
  (row) => row.textContent.includes(name) && row.textContent.includes(state))"""


@pytest.mark.skipif(
    CHROMIUM is None, reason="no Chromium is installed: Debian has it as `chromium`"
)
async def test_a_browser_sees_a_node_die_come_back_and_leave(nodes: Nodes) -> None:
    anna = nodes.start("anna", "--open", "--shard", "1/2")
    boris = nodes.start("boris", "--open", "--shard", "2/2")
    await nodes.ready()
    await anna.until(lambda now: boris.id in alive(now))
    errors: list[str] = []
    async with async_api.async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=CHROMIUM, args=["--no-sandbox"], headless=True
        )
        page = await browser.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text))
        await page.goto(f"http://{anna.address}/")
        await page.wait_for_function(HAS_ROW, arg=["boris", "training"])
        await boris.kill()
        await page.wait_for_function(HAS_ROW, arg=["boris", "dead"])
        boris.start()
        await page.wait_for_function(HAS_ROW, arg=["boris", "training"])
        assert errors == []

        # the page outlives its node, which comes back at the same address
        at = anna.address
        await anna.kill()
        await page.get_by_text("no answer from the node").first.wait_for()
        anna.start()
        await anna.ready()
        assert anna.address == at
        await page.get_by_text("live", exact=True).first.wait_for()
        await page.wait_for_function(HAS_ROW, arg=["boris", "training"])
        await browser.close()
    while_gone = [text for text in errors if "ERR_" not in text]
    assert while_gone == []
