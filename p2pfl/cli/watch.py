"""`p2pfl watch`: the swarm in the terminal, as one of its nodes knows it.

Rule of the file: watching takes no part and changes nothing. If the node that is followed dies, the
next member that answers is followed, and that is said.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import aiohttp
import click

from p2pfl.cli.options import FloatRange, require_packages, stop_signals
from p2pfl.cli.output import echo
from p2pfl.cli.resolve import address_of, nearby
from p2pfl.cli.trust import KEY_FIX, looking, observer
from p2pfl.cli.watch_view import View, clock
from p2pfl.errors import NetworkError
from p2pfl.lan.outgoing import connection_error
from p2pfl.lan.status_request import session
from p2pfl.text import json_text, nfc, printable

if TYPE_CHECKING:
    from p2pfl.lan.certificates import Credentials

CONNECT_S = 5.0
SILENT_S = 12.0
"""A view comes every second, of a large swarm every five; whoever is silent for two is gone."""
RETRY_S = 1.0
VIEW_BYTES = 16 << 20
"""A first view of some hundred nodes with all their curves has about 5 MB."""

_SAID_BYTES = 300


class Snapshot(NamedTuple):
    """What is known now.

    Attributes:
        view: the newest; None before the first.
        source: which node tells it, or why none does now.
        is_live: a node tells it now.
    """

    view: View | None
    source: str
    is_live: bool


Search: TypeAlias = Callable[[], Awaitable[list[str]]]


@click.command(
    epilog="\b\nExamples:\n  p2pfl watch\n  p2pfl watch 192.168.1.5:4000\n"
    "  p2pfl watch --swarm kitchen --key-file swarm.key\n"
    "  p2pfl watch --json | jq '.nodes[] | [.name, .accuracy]'"
)
@click.argument("addresses", nargs=-1, metavar="[ADDRESS]...")
@click.option("--swarm", metavar="NAME", type=nfc, help="Watch only nodes of this swarm.")
@looking
@click.option("--once", is_flag=True, help="Print one table and end.")
@click.option("--json", "as_json", is_flag=True, help="Print what is known as one JSON object.")
@click.option(
    "--every",
    "every_s",
    type=FloatRange(0.1, 3600),
    default=5.0,
    show_default=True,
    metavar="SECONDS",
    help="Pause between two lines, where the output is no terminal.",
)
def watch(
    addresses: tuple[str, ...],
    swarm: str | None,
    interfaces: tuple[str, ...],
    once: bool,
    as_json: bool,
    every_s: float,
    **keys: str | None,
) -> None:
    """Show the swarm live in the terminal; without ADDRESS, the one that mDNS finds.

    One node tells what it knows of all, the first that answers; if it dies, another member does.
    Where the output is no terminal it is one line every few seconds. Keys: q quits, ? explains.
    Nodes of a swarm with a key tell only who has it.
    """
    credentials = observer(**keys)
    asked = [address_of(address, credentials) for address in addresses]
    is_screen = not (once or as_json) and _is_terminal()
    if is_screen:
        require_packages("the screen (--once prints a table instead)", "textual", "plotext")

    async def search() -> list[str]:
        return await _discovered(swarm, interfaces, credentials)

    first = asked or (asyncio.run(search()) if once or as_json else [])
    snapshots = follow(
        first, swarm=swarm, credentials=credentials, search=None if asked else search
    )
    try:
        if once or as_json:
            view, source = asyncio.run(_first(snapshots, len(set(first))))
            echo(json_text(view.told) if as_json else f"{view.table()}\nsource    {source}")
        elif is_screen:
            asyncio.run(_screened(snapshots))
        else:
            asyncio.run(_lined(snapshots, every_s))
    except KeyboardInterrupt:
        # that is how it ends
        sys.exit(0)


def _is_terminal() -> bool:
    is_dumb = os.environ.get("TERM", "dumb") == "dumb" and os.name == "posix"
    return sys.stdout.isatty() and sys.stdin.isatty() and not is_dumb


# --- which nodes --------------------------------------------------------------------------------


async def _discovered(
    swarm: str | None, interfaces: Sequence[str], credentials: Credentials | None
) -> list[str]:
    """Addresses of the nodes of one swarm that mDNS sees now.

    Raises:
        NetworkError: there is none, or there are several runs to choose from.
    """
    ours = await nearby(interfaces, credentials, swarm=swarm)
    runs = sorted({one.swarm for one in ours if one.swarm})
    if len(runs) > 1:
        names = ", ".join(f"'{name}'" for name in runs)
        raise NetworkError(f"nodes of {len(runs)} runs were seen: {names}; choose one with --swarm")
    return [address for one in ours for address in one.addresses]


async def follow(
    addresses: Sequence[str],
    *,
    swarm: str | None = None,
    credentials: Credentials | None = None,
    search: Search | None = None,
    silent_s: float = SILENT_S,
) -> AsyncGenerator[Snapshot, None]:
    """Follow the first node that answers; if it dies, another member that it knew. Never ends.

    Args:
        addresses: `host:port` of nodes to begin with, asked in this order.
        swarm: name of the swarm; None: that of the first node that answers.
        credentials: of a swarm with a key.
        search: finds more addresses when nobody answers.
        silent_s: who says nothing for longer is gone.
    """
    view: View | None = None
    lost = ""
    async with session(credentials, CONNECT_S) as asker:
        while True:
            asked = dict.fromkeys([*(view.addresses if view else ()), *addresses])
            if not asked:
                yield Snapshot(None, "looking for nodes on this network", is_live=False)
            for address in asked:
                before = view
                try:
                    async with aclosing(
                        _views(asker, address, swarm, credentials, silent_s)
                    ) as told:
                        async for view in told:
                            source = f"following {view.label()} ({address}){lost}"
                            yield Snapshot(view, source, is_live=True)
                except NetworkError as error:
                    why = str(error)
                if view is None or view is before:
                    yield Snapshot(view, f"cannot follow {address}: {why}", is_live=False)
                    continue
                swarm, gone = view.swarm, f"{view.label()} ({address}) is gone: {why}"
                lost = f", since {gone}"
                yield Snapshot(view, gone, is_live=False)
                break
            else:
                try:
                    addresses = await search() if search is not None else addresses
                except NetworkError as error:
                    yield Snapshot(view, str(error), is_live=False)
            await asyncio.sleep(RETRY_S)


async def _views(
    asker: aiohttp.ClientSession,
    address: str,
    swarm: str | None,
    credentials: Credentials | None,
    silent_s: float,
) -> AsyncGenerator[View, None]:
    """What one node tells, each time with all of its curves.

    Raises:
        NetworkError: it does not answer, or no more; the text says why.
    """
    url = f"{'http' if credentials is None else 'https'}://{address}/v1/live"
    timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_S, sock_read=silent_s)
    view: View | None = None
    try:
        async with asker.get(
            url,
            headers={"Accept": "text/event-stream"},
            allow_redirects=False,
            timeout=timeout,
            read_bufsize=VIEW_BYTES,
        ) as response:
            if response.status != 200:
                said = (await response.content.read(_SAID_BYTES)).decode(errors="replace").strip()
                if "swarm with a key" in said:
                    raise NetworkError(f"it is in a swarm with a key; give its key: {KEY_FIX}")
                raise NetworkError(f"it answers {response.status}: {printable(said)}")
            try:
                kind = b""
                async for field in response.content:
                    name, _, value = field.rstrip().partition(b": ")
                    if name == b"event":
                        kind = value
                    elif (name, kind) == (b"data", b"view"):
                        latest = View(json.loads(value), view)
                        if swarm is not None and latest.swarm != swarm:
                            raise NetworkError(f"it is in swarm '{latest.swarm}'")
                        view = latest
                        yield view
            finally:
                # a stream does not end by itself, and a goodbye by TLS could outlast this program
                if response.connection is not None and response.connection.transport is not None:
                    response.connection.transport.abort()
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise NetworkError(str(connection_error(error))) from None
    except TimeoutError:
        raise NetworkError(f"it was silent for {silent_s:g} s") from None
    except (aiohttp.ClientError, OSError):
        raise NetworkError("it broke off") from None
    except (ValueError, RecursionError):
        raise NetworkError("what it tells is no view that this version knows") from None
    raise NetworkError("it ended the stream" if view else "it is no p2pfl node")


# --- three ways to show it ----------------------------------------------------------------------


async def _first(snapshots: AsyncGenerator[Snapshot, None], asked: int) -> tuple[View, str]:
    """The first view that a node tells, and which node that is.

    Args:
        asked: so many addresses are asked once.

    Raises:
        NetworkError: none tells anything.
    """
    silent: list[str] = []
    async with aclosing(snapshots):
        async for view, source, is_live in snapshots:
            if view is not None and is_live:
                return view, source
            silent.append(source)
            if len(silent) == asked:
                break
    raise NetworkError("; ".join(silent[:3]))


async def _lined(snapshots: AsyncGenerator[Snapshot, None], every_s: float) -> None:
    """A line for what happens, and one every few seconds, until whoever reads is gone."""
    said, due = "", 0.0
    told_until: float | None = None
    async for view, source, is_live in snapshots:
        is_due = time.monotonic() >= due
        if source != said and (is_live or is_due):
            said = source
            echo(f"{clock(time.time())}  {source}")
        if view is None or not is_live:
            continue
        told_until = view.at if told_until is None else told_until
        for at, text in reversed(view.events):
            if at > told_until:
                echo(f"{clock(at)}  {text}")
                told_until = at
        if is_due:
            echo(f"{clock(time.time())}  {view.line()}")
            due = time.monotonic() + every_s


async def _screened(snapshots: AsyncGenerator[Snapshot, None]) -> None:
    """The screen, until somebody quits; a signal ends it in order too."""
    from textual.logging import TextualHandler

    from p2pfl.cli.watch_screen import WatchApp

    app = WatchApp(snapshots)
    # a line of the log would spoil the screen
    logging.getLogger().handlers[:] = [TextualHandler(stderr=False)]
    for number in stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, app.exit)
    await app.run_async()
    sys.exit(app.return_code)
