"""`p2pfl join` without arguments opens the page on which a study is joined in a browser."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Mapping
from contextlib import suppress
from threading import Thread
from typing import TYPE_CHECKING, Any

from p2pfl.cli.output import echo, open_in_browser
from p2pfl.cli.unattended import run_unattended
from p2pfl.support import system

if TYPE_CHECKING:
    from p2pfl.products.join_page.server import JoinPage


def open_page(settings: Mapping[str, Any]) -> None:
    """Serve the page until it is closed, or open the one that runs already.

    Args:
        settings: the site's own, for its node.
    """
    from p2pfl.products.join_page.one_instance import Instance
    from p2pfl.products.join_page.server import JoinPage

    own = json.loads(json.dumps(settings, default=str))  # they are stored as plain values
    instance = Instance(own)
    with instance.claimed() as is_first:
        if not is_first:
            url, once = system.run(instance.running_page())
            echo(f"the page is open already: {url}")
            open_in_browser(once)
            return
        run_unattended("page")
        page = JoinPage(own)
        instance.publish(page.url)
        echo(f"the page for joining a study: {page.url}")
        echo("keep this running while you take part (Ctrl-C stops)")
        Thread(target=open_in_browser, args=(page.once(),), daemon=True).start()
        system.run(_serve(page))


def stop_when_stdin_closes() -> None:
    """Stop the page's node as a signal would, once the page has closed its pipe or has died.

    On Windows, one process cannot send another a signal that lets it save.
    """
    # There, a library that looks at descriptor 0 as it loads would hang behind a pending read.
    pipe, nothing = os.dup(0), os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)

    def watch() -> None:
        with suppress(OSError):
            while os.read(pipe, 1):
                pass
        signal.raise_signal(signal.SIGTERM)

    Thread(target=watch, name="page", daemon=True).start()


async def _serve(page: JoinPage) -> None:
    """Serve until a signal comes. Further ones are ignored while the node saves."""
    task = asyncio.current_task()
    assert task is not None

    def stop() -> None:
        if not task.cancelling():
            task.cancel()

    for number in system.stop_signals():
        system.on_signal(number, stop)
    with suppress(asyncio.CancelledError):
        await page.serve()
