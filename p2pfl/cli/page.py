"""`p2pfl page`: print the URLs of nodes' pages, or serve them through a local proxy."""

from __future__ import annotations

import asyncio
import copy
import json
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from threading import Thread

import aiohttp
import click

from p2pfl.access.following import OTHER_KEY, KeyFollower
from p2pfl.cli.access import KEY_FIX, observer_options
from p2pfl.cli.options import UserPath, interruptible, json_list_option, running_node_argument
from p2pfl.cli.output import echo, open_in_browser
from p2pfl.cli.resolve import Reached, credentials_for, find_running, state_dir_of_key
from p2pfl.cli.trust import write_secret
from p2pfl.dashboard.proxy import CurrentKey, Proxy
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.credentials.certificates import SERVER_NAME, Credentials, format_utc
from p2pfl.lan.credentials.keys import NODE_KEY
from p2pfl.lan.transport.status_request import StatusReply, request_statuses, session
from p2pfl.support import system
from p2pfl.support.text import printable

_TIMEOUT_S = 5.0
_LOCKED_OUT_FIX = "it gets no page; `p2pfl status` with its state directory says how it stands"
_OUT_MISSING = (
    "--prometheus in a swarm with a key needs --out FILE: the client certificate for Prometheus "
    "is written there"
)
_OUT_USELESS = (
    "--out is for the certificate that --prometheus needs in a swarm with a key; leave it out, "
    "or add --prometheus and name a node of such a swarm"
)


@click.command(
    epilog="""\b
Examples:
  p2pfl page                         every node that mDNS finds
  p2pfl page laptop --open           the node of that name, in a browser
  p2pfl page 192.168.1.5:4000
  p2pfl page --key-file swarm.key    on a device that is no member
  p2pfl page --prometheus --out prometheus.pem    scrape configuration
"""
)
@running_node_argument
@observer_options
@click.option(
    "--port",
    metavar="PORT",
    type=click.IntRange(0, 65_535),
    help="In a swarm with a key: port of the local proxy. Default: any free port.",
)
@click.option("--open", "open_browser", is_flag=True, help="Open the first page in a browser.")
@json_list_option
@click.option("--prometheus", is_flag=True, help="Print scrape_configs for Prometheus instead.")
@click.option(
    "--out",
    metavar="FILE",
    type=UserPath(dir_okay=False, path_type=Path),
    help="With --prometheus and a swarm's key: new file for Prometheus's client certificate.",
)
def page(
    which: str | None,
    interfaces: tuple[str, ...],
    port: int | None,
    open_browser: bool,
    as_json: bool,
    prometheus: bool,
    out: Path | None,
    **keys: str | None,
) -> None:
    """Print the URL of a running node's web page.

    Any node shows the whole swarm. Nodes of a swarm with a key require a client certificate, so for
    them this command runs a proxy for browsers on this device until Ctrl-C.
    """
    if prometheus and (open_browser or as_json):
        raise ConfigError("--prometheus excludes --open and --json; give one of them")
    found = system.run(find_running(which, interfaces, credentials_for(which, **keys)))
    _check_options([one.credentials for one in found], port, prometheus, out)
    state_dir = state_dir_of_key(which, keys["state_dir"])
    swarms = system.run(_answering(found, state_dir, is_page_needed=not prometheus))
    if prometheus:
        ((credentials, nodes),) = swarms
        tls = [] if credentials is None else _tls_config(credentials, keys["state_dir"], out)
        echo(_scrape_configs(nodes, tls))
        return
    proxies = [Proxy(credentials, port or 0) if credentials else None for credentials, _ in swarms]
    pages = [
        proxy.page(answer.address, _current_key(credentials, answer, state_dir))
        if proxy and credentials
        else f"http://{answer.address}/"
        for proxy, (credentials, nodes) in zip(proxies, swarms, strict=True)
        for answer in nodes
    ]
    answers = [answer for _, nodes in swarms for answer in nodes]
    if not any(proxies):
        _print_pages(answers, pages, is_one=which is not None, as_json=as_json)
        if open_browser:
            open_in_browser(pages[0])
        return
    with interruptible(), suppress(KeyboardInterrupt):
        _print_pages(answers, pages, is_one=which is not None, as_json=as_json)
        if not as_json:
            echo("(Ctrl-C stops)")
        if open_browser:
            first = proxies[0].once(pages[0]) if proxies[0] else pages[0]
            Thread(target=open_in_browser, args=(first,), daemon=True).start()
        system.run(_serve([proxy for proxy in proxies if proxy]))


def _check_options(
    swarms: Sequence[Credentials | None], port: int | None, prometheus: bool, out: Path | None
) -> None:
    """Raise `ConfigError` for options that do not fit the swarms that were found."""
    keyed = [credentials for credentials in swarms if credentials is not None]
    if (prometheus and len(swarms) > 1) or (port is not None and len(keyed) > 1):
        option = "--prometheus" if prometheus else "--port"
        raise ConfigError(
            f"{option} is for one swarm, but there are {len(swarms)}; name a node, or give its "
            "--state-dir for all nodes of its swarm"
        )
    is_out_needed = prometheus and any(not credentials.is_strict for credentials in keyed)
    if is_out_needed != (out is not None):
        raise ConfigError(_OUT_MISSING if is_out_needed else _OUT_USELESS)
    if port is not None and (not keyed or prometheus):
        raise ConfigError("--port applies only to the proxy for a swarm with a key; leave it out")


def _current_key(
    first: Credentials, node: StatusReply, state_dir: Path | None
) -> CurrentKey | None:
    """Each node gets a copy of the credentials, since one key may serve several swarms."""
    follower, swarm = KeyFollower(copy.copy(first), state_dir), printable(node.text("swarm") or "")

    async def current_key() -> Credentials:
        await follower.renew(swarm)
        if follower.refusal:
            raise ConfigError(follower.refusal)
        return follower.credentials

    return current_key if first.swarm_key else None


async def _serve(proxies: Sequence[Proxy]) -> None:
    async with asyncio.TaskGroup() as tasks:
        for proxy in proxies:
            tasks.create_task(proxy.serve(), name=proxy.url)


def _print_pages(
    nodes: Sequence[StatusReply], pages: Sequence[str], *, is_one: bool, as_json: bool
) -> None:
    """Print the page URLs, each with its node's name unless one node was requested."""
    keys = ("node", "name", "swarm")
    rows = [
        {"page": where, "address": answer.address}
        | {key: printable(str(answer.status.get(key))) for key in keys}
        for answer, where in zip(nodes, pages, strict=True)
    ]
    if as_json:
        echo(json.dumps(rows))
        return
    for row in rows:
        about = "" if is_one else f"   {row['name']} ({row['node'][:8]}), swarm '{row['swarm']}'"
        echo(f"{row['page']}{about}")


async def _answering(
    found: Sequence[Reached], state_dir: Path | None, *, is_page_needed: bool
) -> list[tuple[Credentials | None, list[StatusReply]]]:
    """Return the nodes that reply, by their credentials, and print an error for each other one.

    Raises:
        NetworkError: none replies.
    """
    swarms, errors = [], []
    for credentials, seen in found:
        nodes, addresses = [], [one.addresses[0] for one in seen]
        for answer in await request_statuses(addresses, credentials, _TIMEOUT_S):
            if answer.outcome == "keyed":
                errors.append(f"{answer}; {KEY_FIX}")
            elif answer.outcome != "node":
                errors.append(f"{answer}; {answer.fix}")
            elif (
                is_page_needed and credentials and await _lacks_key(credentials, answer, state_dir)
            ):
                name = printable(answer.text("name") or "")
                errors.append(f"{name} at {answer.address} {OTHER_KEY}; {_LOCKED_OUT_FIX}")
            elif is_page_needed and await _refuses_page(answer.address, credentials):
                errors.append(f"{answer.address} has no page: start that node without --no-page")
            else:
                nodes.append(answer)
        if nodes:
            swarms.append((credentials, nodes))
    if not swarms:
        raise NetworkError(errors[0])
    for error in errors:
        # mDNS lists a crashed node for minutes
        echo(f"p2pfl: {error}", err=True)
    return swarms


async def _lacks_key(first: Credentials, node: StatusReply, state_dir: Path | None) -> bool:
    """Whether this device has a later key than `first`, with which the proxy would be refused."""
    current_key = _current_key(first, node, state_dir)
    if current_key is None or (latest := await current_key()).tag == first.tag:
        return False
    return (await request_statuses([node.address], latest, _TIMEOUT_S))[0].outcome != "node"


async def _refuses_page(address: str, credentials: Credentials | None) -> bool:
    """Whether a node answers the request for its page with an error; silence is no refusal."""
    url = f"{'http' if credentials is None else 'https'}://{address}/"
    with suppress(aiohttp.ClientError, OSError):
        async with (
            session(credentials, _TIMEOUT_S) as client,
            client.get(url, allow_redirects=False) as response,
        ):
            return not response.ok
    return False


# --- for Prometheus -------------------------------------------------------------------------------


def _tls_config(credentials: Credentials, state_dir: str | None, out: Path | None) -> list[str]:
    """Return the lines of Prometheus's configuration for a swarm with a key.

    A strict swarm uses the given certificate and the key in `state_dir`. Otherwise a new read-only
    certificate is written to `out`.

    Raises:
        ConfigError: `out` exists, or cannot be written.
    """
    if credentials.swarm_key is not None and out is not None:
        credentials, cert, key = Credentials.reader(credentials.swarm_key, time.time()), out, out
        write_secret(out, (credentials.key.pem() + credentials.chain.pem).decode())
    else:
        assert credentials.file is not None
        if state_dir is None:
            raise ConfigError("in a strict swarm, Prometheus needs a node's key; add --state-dir")
        cert, key = credentials.file.path, Path(state_dir, NODE_KEY)
    until = format_utc(credentials.chain.owner.until)
    return [
        "    scheme: https",
        "    tls_config:",
        f"      # valid until {until}; readable by its owner alone, so",
        "      # Prometheus must run as that user, or get a copy",
        f"      cert_file: {_quote(str(cert.absolute()))}",
        f"      key_file: {_quote(str(key.absolute()))}",
        f"      ca_file: {_quote(str(cert.absolute()))}",
        f"      server_name: {SERVER_NAME}",
    ]


def _scrape_configs(nodes: Sequence[StatusReply], tls: Sequence[str]) -> str:
    """Return the `scrape_configs` section for these nodes; JSON strings are valid YAML."""
    job = f"p2pfl {printable(str(nodes[0].text('swarm')))}" if tls else "p2pfl"
    lines = [
        "scrape_configs:",
        f"  - job_name: {_quote(job)}",
        "    scrape_interval: 5s",
        *tls,
        "    static_configs:",
        "      # a node reuses its port if it is free; `p2pfl node --port PORT` fixes it",
        f"      - targets: [{', '.join(_quote(answer.address) for answer in nodes)}]",
    ]
    return "\n".join(lines)


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
