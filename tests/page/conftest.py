"""A real browser for the page: one process for all tests, a fresh window for each."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

BROWSERS = ("chromium", "chromium-browser", "google-chrome", "chrome")


@pytest.fixture(scope="session")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Where a Chromium listens that several files of tests use."""
    pytest.importorskip("playwright", reason="playwright is not installed")
    path = next((found for name in BROWSERS if (found := shutil.which(name))), None)
    if path is None:
        pytest.skip("no Chromium is installed: Debian has it as `chromium`")
    profile = tmp_path_factory.mktemp("chromium")
    options = ["--headless=new", "--no-sandbox", "--remote-debugging-port=0", "--no-first-run"]
    started = subprocess.Popen(
        [path, *options, f"--user-data-dir={profile}"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    port = Path(profile, "DevToolsActivePort")
    while not port.exists() or "\n" not in port.read_text():
        assert started.poll() is None, "Chromium did not start"
        time.sleep(0.05)  # noqa: TID251 (a file has no event)
    yield f"http://127.0.0.1:{port.read_text().split()[0]}"
    started.terminate()
    started.wait()


# of a module: while Playwright runs, no other event loop can, and other tests need theirs
@pytest.fixture(scope="module")
def browser(chromium: str) -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        yield playwright.chromium.connect_over_cdp(chromium)
