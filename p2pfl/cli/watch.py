"""`p2pfl watch`: a live terminal view of the swarm, streamed from one of its nodes.

Watching is read-only. If the followed node dies, it fails over to the next member that replies and
reports the change. After a lock-out it goes on under the new key, and never under the old one,
which the lost device still answers.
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
from pathlib import Path
from typing import TYPE_CHECKING

import aiohttp
import click

from p2pfl.access.following import OTHER_KEY, KeyFollower
from p2pfl.cli.access import KEY_FIX, observer_options
from p2pfl.cli.completion import state_dirs
from p2pfl.cli.options import FloatRange, require_packages
from p2pfl.cli.output import echo
from p2pfl.cli.resolve import credentials_for, discover, find_running, only_swarm, state_dir_of_key
from p2pfl.cli.watch_view import Snapshot, View, clock
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.transport.outgoing import connection_error
from p2pfl.lan.transport.status_request import request_statuses, session
from p2pfl.support import system
from p2pfl.support.text import json_text, nfc, printable

if TYPE_CHECKING:
    from p2pfl.lan.credentials.certificates import Credentials

CONNECT_S = 5.0
SILENT_S = 12.0
"""Read timeout: two missed views of a large swarm, which sends one every five seconds."""
RETRY_S = 1.0
VIEW_BYTES = 16 << 20
"""A first view of some hundred nodes with all their curves has about 5 MB."""

_MAX_ERROR_BYTES = 300
_LOOKING = "looking for nodes on this network"
_NEW_KEY_FIX = "pair this device again, or start `p2pfl watch` with the new --key-file"


type Search = Callable[[], Awaitable[list[str]]]


@click.command(
    epilog="\b\nExamples:\n  p2pfl watch\n  p2pfl watch north\n  p2pfl watch 192.168.1.5:4000\n"
    "  p2pfl watch --join CODE    on a device that runs no node\n"
    "  p2pfl watch --swarm kitchen --key-file swarm.key\n"
    "  p2pfl watch --json | jq '.nodes[] | [.name, .accuracy]'"
)
@click.argument("nodes", nargs=-1, metavar="[NAME|STATE_DIR|ADDRESS]...", shell_complete=state_dirs)
@click.option("--swarm", metavar="NAME", type=nfc, help="Watch only nodes of this swarm.")
@click.option(
    "--join",
    metavar="CODE",
    help="Make this device a desk, by a code or an invitation; needed once.",
)
@click.option(
    "--name", metavar="NAME", type=nfc, help="With --join: the desk's. Default: host name."
)
@observer_options
@click.option("--once", is_flag=True, help="Print one table and exit.")
@click.option("--json", "as_json", is_flag=True, help="Print the view as one JSON object.")
@click.option(
    "--every",
    "every_s",
    type=FloatRange(0.1, 3600),
    default=5.0,
    show_default=True,
    metavar="SECONDS",
    help="Interval between lines if the output is not a terminal.",
)
def watch(
    nodes: tuple[str, ...],
    swarm: str | None,
    join: str | None,
    name: str | None,
    interfaces: tuple[str, ...],
    once: bool,
    as_json: bool,
    every_s: float,
    **keys: str | None,
) -> None:
    """Show the swarm live in the terminal; if no node is named, the one that mDNS finds.

    The data comes from the first node that replies; if it dies, from another member. If the output
    is not a terminal, one line is printed every few seconds. Keys: q quits, ? shows help. Nodes of
    a closed swarm reply only if you have its key on this device, or give it.
    """
    if join is not None:
        from p2pfl.cli.desk import join_as_desk

        if any(value is not None for value in keys.values()):
            raise ConfigError("--join brings the key; leave out any other key, and --cert")
        swarm = join_as_desk(join, name, nodes, interfaces, swarm).swarm
    elif name is not None:
        raise ConfigError("--name names a new desk; add --join CODE, or leave it out")
    credentials = credentials_for(next(iter(nodes), None), swarm, **keys)
    candidates: list[str] = []
    for which in nodes:
        found = system.run(find_running(which, interfaces, credentials, swarm))
        accepted, seen = found[0] if len(found) == 1 else only_swarm(found)
        credentials = credentials or accepted
        candidates += [address for one in seen for address in one.addresses]
    is_screen = not (once or as_json) and _is_terminal()
    if is_screen:
        require_packages("the screen (--once prints a table instead)", "textual", "plotext")
    if not candidates and (once or as_json):
        credentials, candidates = system.run(_discover_swarm(swarm, interfaces, credentials))
    state_dir = state_dir_of_key(next(iter(nodes), None), keys["state_dir"])
    if candidates:
        snapshots = follow(candidates, swarm=swarm, credentials=credentials, state_dir=state_dir)
    else:
        snapshots = _follow_discovered(swarm, interfaces, credentials, state_dir)
    try:
        if once or as_json:
            view, source = system.run(_first_view(snapshots, len(set(candidates))))
            echo(json_text(view.raw) if as_json else f"{view.table()}\nsource    {source}")
        elif is_screen:
            system.run(_run_screen(snapshots))
        else:
            system.run(_print_lines(snapshots, every_s))
    except KeyboardInterrupt:
        # Ctrl-C is the normal way to quit
        sys.exit(0)


def _is_terminal() -> bool:
    is_dumb = os.environ.get("TERM", "dumb") == "dumb" and os.name == "posix"
    return sys.stdout.isatty() and sys.stdin.isatty() and not is_dumb


# --- which nodes --------------------------------------------------------------------------------


async def _discover_swarm(
    swarm: str | None, interfaces: Sequence[str], credentials: Credentials | None
) -> tuple[Credentials | None, list[str]]:
    """Return the credentials and addresses for one swarm's nodes that mDNS sees now.

    Raises:
        NetworkError: no node was seen, or nodes of several swarms.
    """
    accepted, nodes = only_swarm(await discover(interfaces, credentials, swarm=swarm))
    return accepted, [address for one in nodes for address in one.addresses]


async def _follow_discovered(
    swarm: str | None,
    interfaces: Sequence[str],
    credentials: Credentials | None,
    state_dir: Path | None,
) -> AsyncGenerator[Snapshot]:
    """Wait until mDNS sees a swarm, which decides on the key, and `follow` it."""
    addresses: list[str] = []
    while not addresses:
        yield Snapshot(None, _LOOKING, is_live=False)
        try:
            credentials, addresses = await _discover_swarm(swarm, interfaces, credentials)
        except NetworkError as error:
            yield Snapshot(None, str(error), is_live=False)
            await asyncio.sleep(RETRY_S)

    async def search() -> list[str]:
        return (await _discover_swarm(swarm, interfaces, credentials))[1]

    snapshots = follow(
        addresses, swarm=swarm, credentials=credentials, state_dir=state_dir, search=search
    )
    async with aclosing(snapshots):
        async for snapshot in snapshots:
            yield snapshot


async def follow(
    addresses: Sequence[str],
    *,
    swarm: str | None = None,
    credentials: Credentials | None = None,
    state_dir: Path | None = None,
    search: Search | None = None,
    silent_s: float = SILENT_S,
) -> AsyncGenerator[Snapshot]:
    """Yield snapshots forever from the first node that replies, failing over to other members.

    Args:
        addresses: `host:port` of nodes to begin with, asked in this order.
        swarm: name of the swarm; None: that of the first node that answers.
        credentials: of a swarm with a key; they follow its changes.
        state_dir: see `KeyFollower`.
        search: finds more addresses when nobody answers.
        silent_s: read timeout, after which a node counts as gone.
    """
    view: View | None = None
    lost, lost_node = "", ""
    first: list[str] = []  # a change of key is no reason to turn to another node
    keys = KeyFollower(credentials, state_dir) if credentials else None
    async with session(credentials, CONNECT_S) as client:
        while True:
            candidates = dict.fromkeys([*first, *(view.addresses if view else ()), *addresses])
            if not candidates:
                yield Snapshot(None, _LOOKING, is_live=False)
            for address in candidates:
                before, tag = view, credentials.tag if credentials else ""
                try:
                    async with aclosing(_views(client, address, swarm, keys, silent_s)) as views:
                        async for view in views:
                            since = "" if view.node == lost_node else lost
                            source = f"following {view.label()} ({address}){since}"
                            yield Snapshot(view, source, is_live=True)
                except NetworkError as error:
                    why = str(error)
                if view is None or view is before:
                    yield Snapshot(view, f"cannot follow {address}: {why}", is_live=False)
                    continue
                swarm, node = view.swarm, f"{view.label()} ({address})"
                if keys and await _has_key_changed(keys, tag, swarm, address):
                    while keys.credentials.tag == tag:
                        why = keys.refusal or f"{node} {OTHER_KEY}; {_NEW_KEY_FIX}"
                        yield Snapshot(view, why, is_live=False)
                        await asyncio.sleep(RETRY_S)
                        await keys.renew(swarm)
                    lost, lost_node = f", under the new key {keys.credentials.tag}", ""
                    first = [address]
                    yield Snapshot(view, "the swarm has a new key", is_live=False)
                else:
                    lost, lost_node = f", since {node} is gone: {why}", view.node
                    first = []
                    yield Snapshot(view, f"{node} is gone: {why}", is_live=False)
                break
            else:
                try:
                    addresses = await search() if search is not None else addresses
                except NetworkError as error:
                    yield Snapshot(view, str(error), is_live=False)
            await asyncio.sleep(RETRY_S)


async def _has_key_changed(keys: KeyFollower, tag: str, swarm: str, address: str) -> bool:
    """Whether the key with this tag was replaced, on this device or at the node of an address."""
    await keys.renew(swarm)
    if keys.credentials.tag != tag or keys.refusal:
        return True
    (reply,) = await request_statuses([address], keys.credentials)
    if reply.outcome != "foreign" or keys.credentials.is_strict:
        return False
    await asyncio.sleep(RETRY_S)  # a node of this device is about to store the key
    await keys.renew(swarm, address)
    return True


async def _views(
    client: aiohttp.ClientSession,
    address: str,
    swarm: str | None,
    keys: KeyFollower | None,
    silent_s: float,
) -> AsyncGenerator[View]:
    """Yield the views that one node streams, with their curves accumulated.

    Raises:
        NetworkError: the stream cannot be opened or has ended; the text says why.
    """
    url = f"{'http' if keys is None else 'https'}://{address}/v1/live"
    if keys and swarm:
        await keys.renew(swarm)
    tag = keys.credentials.tag if keys else ""
    timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_S, sock_read=silent_s)
    view: View | None = None
    try:
        async with client.get(
            url,
            ssl=keys.credentials.client_context() if keys else True,
            headers={"Accept": "text/event-stream"},
            allow_redirects=False,
            timeout=timeout,
            read_bufsize=VIEW_BYTES,
        ) as response:
            if response.status != 200:
                message = (
                    (await response.content.read(_MAX_ERROR_BYTES)).decode(errors="replace").strip()
                )
                if "with a key" in message:
                    raise NetworkError(f"it is in a closed swarm; {KEY_FIX}")
                raise NetworkError(f"it answers {response.status}: {printable(message)}")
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
                        if keys:
                            await keys.renew(latest.swarm)
                            if keys.credentials.tag != tag or keys.refusal:
                                raise NetworkError("the swarm has a new key")
                        view = latest
                        yield view
            finally:
                # the stream is endless, and a graceful TLS shutdown could outlast the program
                if response.connection is not None and response.connection.transport is not None:
                    response.connection.transport.abort()
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise NetworkError(str(connection_error(error))) from None
    except TimeoutError:
        raise NetworkError(f"it was silent for {silent_s:g} s") from None
    except aiohttp.ClientError, OSError:
        raise NetworkError("the connection was lost") from None
    except ValueError, RecursionError:
        raise NetworkError("it sends a view in an unknown format") from None
    raise NetworkError("it ended the stream" if view else "it is not a p2pfl node")


# --- three ways to show it ----------------------------------------------------------------------


async def _first_view(snapshots: AsyncGenerator[Snapshot], candidates: int) -> tuple[View, str]:
    """Return the first view received, and a description of its source.

    Args:
        candidates: number of addresses to try, once each.

    Raises:
        NetworkError: no node sends a view.
    """
    errors: list[str] = []
    async with aclosing(snapshots):
        async for view, source, is_live in snapshots:
            if view is not None and is_live:
                return view, source
            errors.append(source)
            if len(errors) == candidates:
                break
    raise NetworkError("; ".join(errors[:3]))


async def _print_lines(snapshots: AsyncGenerator[Snapshot], every_s: float) -> None:
    """Print a line per event and a summary every `every_s`, until the output is closed."""
    message, due = "", 0.0
    told: set[str] = set()  # a search for nodes says the same few things again and again
    printed_until: float | None = None
    async for view, source, is_live in snapshots:
        is_due = time.monotonic() >= due
        if source != message and (is_live or (is_due and source not in told)):
            message = source
            told.add(source)
            echo(f"{clock(time.time())}  {source}")
        if view is None or not is_live:
            continue
        told.clear()
        printed_until = view.at if printed_until is None else printed_until
        new = [(at, text) for at, text in reversed(view.events) if at > printed_until]
        for at, text in new:
            echo(f"{clock(at)}  {text}")
            printed_until = max(printed_until, at)
        if is_due:
            echo(f"{clock(time.time())}  {view.line()}")
            due = time.monotonic() + every_s


async def _run_screen(snapshots: AsyncGenerator[Snapshot]) -> None:
    """Run the full-screen app until the user quits or a stop signal arrives."""
    from textual.logging import TextualHandler

    from p2pfl.cli.watch_screen import WatchApp

    app = WatchApp(snapshots)
    # a line of the log would spoil the screen
    logging.getLogger().handlers[:] = [TextualHandler(stderr=False)]
    for number in system.stop_signals():
        system.on_signal(number, app.exit)
    await app.run_async()
    sys.exit(app.return_code)
