"""`p2pfl page`, and the page's address in a node's banner."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import Result

from p2pfl.build import prepare, run_node
from p2pfl.build.start_banner import banner
from p2pfl.config import DeviceConfig
from p2pfl.core.events import Started
from p2pfl.errors import ConfigError, NetworkError, P2pflError, StateError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import ADMISSION, NODE_KEY, NodeKey, SwarmKey
from p2pfl.lan.discovery.announcement import keyed_name
from p2pfl.ports import PeerAnnouncement
from p2pfl.storage.identity import JOURNAL
from p2pfl.storage.journal import SqliteJournal
from p2pfl.support.shell import quote
from tests.cli.commands import json_output, output, p2pfl, written
from tests.dashboard.page_nodes import LiveNode, http_client, live_node, promtool_check
from tests.platforms import has_mode, needs_posix

KEY = SwarmKey.new()
TIMEOUT_S = 60


async def invoke(*arguments: str) -> Result:
    """Run `p2pfl page` in a thread, because the nodes use this event loop."""
    return await asyncio.to_thread(p2pfl, "page", *arguments)


async def refused(*arguments: str) -> P2pflError:
    """The error that it ends with."""
    done = await invoke(*arguments)
    assert isinstance(done.exception, P2pflError), (done.output, done.exception)
    assert done.stdout == ""
    return done.exception


@pytest.fixture
def key_file(tmp_path: Path) -> str:
    return str(written(tmp_path / "swarm.key", KEY.text))


@pytest.fixture
def announce(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Fakes mDNS results, given as swarm=node; real browsing takes two seconds."""

    def see(**nodes: LiveNode) -> None:
        async def browse(*_: object) -> list[PeerAnnouncement]:
            return [
                PeerAnnouncement((node.address,), node.id, swarm, None, "1", node.node.config.name)
                for swarm, node in nodes.items()
            ]

        monkeypatch.setattr("p2pfl.cli.resolve.browse", browse)

    return see


# --- an open swarm --------------------------------------------------------------------------------


async def test_the_page_of_an_open_node_is_at_its_address() -> None:
    async with live_node("anna") as anna:
        for given in (anna.url, f"{anna.url}/v1/status", anna.address):
            done = await invoke(given)
            assert (done.exit_code, done.stdout) == (0, f"{anna.url}/\n")


async def test_the_page_is_found_by_the_nodes_state_directory(tmp_path: Path) -> None:
    async with live_node("anna") as anna:
        journal = SqliteJournal(tmp_path / JOURNAL)
        for address in ("127.0.0.1:9", f"[::]:{anna.transport.port}"):
            journal.record(Started(1.0, anna.id, "anna", "kitchen", "x", address, 1, 0, False))
        journal.close()
        done = await invoke(str(tmp_path))
        assert done.stdout == f"{anna.url}/\n"


async def test_scripts_get_json() -> None:
    async with live_node("anna") as anna:
        done = await invoke(anna.url, "--json")
    assert json.loads(done.stdout) == [
        {
            "page": f"{anna.url}/",
            "address": anna.address,
            "node": anna.id,
            "name": "anna",
            "swarm": "kitchen",
        }
    ]


async def test_a_name_is_looked_for_with_mdns(announce: Callable[..., None]) -> None:
    async with live_node("anna") as anna, live_node("boris") as boris:
        announce(kitchen=anna, attic=boris)
        assert (await invoke("anna")).stdout == f"{anna.url}/\n"
        assert (await invoke()).stdout == (
            f"{anna.url}/   anna ({anna.id[:8]}), swarm 'kitchen'\n"
            f"{boris.url}/   boris ({boris.id[:8]}), swarm 'kitchen'\n"
        )
        error = await refused("nobody")
        assert isinstance(error, NetworkError)
        assert str(error).startswith("no node 'nobody' was seen, but anna, boris; give one of")


async def test_open_starts_a_browser(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    async with live_node("anna") as anna:
        done = await invoke(anna.url, "--open")
    assert opened == [f"{anna.url}/"]
    assert "no browser could be started here; open the address yourself" in done.stderr


# --- a swarm with a key ---------------------------------------------------------------------------


@pytest.mark.extended
@needs_posix
async def test_with_the_key_the_page_is_shown_on_this_device_until_ctrl_c(
    tmp_path: Path, key_file: str
) -> None:
    """The browser is started with an address that is good once, because others read it in `ps`."""
    opened, browser = tmp_path / "opened", tmp_path / "browser"
    browser.write_text(f'#!/bin/sh\nprintf %s "$1" > {opened}.new; mv {opened}.new {opened}\n')
    browser.chmod(0o755)
    command = [sys.executable, "-m", "p2pfl", "page", "--key-file", key_file, "--json", "--open"]
    async with live_node("anna", swarm_key=KEY) as anna, http_client() as visitor:
        process = await asyncio.create_subprocess_exec(
            *command,
            f"{anna.url}/v1/status",
            env=os.environ | {"BROWSER": f"{browser} %s"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        try:
            assert process.stdout is not None
            (entry,) = json.loads(await process.stdout.readline())
            assert re.fullmatch(
                r"http://127\.0\.0\.1:\d+/[\w-]{22}/127\.0\.0\.1:\d+/", entry["page"]
            )
            assert (entry["name"], entry["address"]) == ("anna", anna.address)
            async with visitor.get(f"{entry['page']}v1/view") as response:
                assert (await response.json())["node"] == anna.id
            while not opened.exists():  # noqa: ASYNC110 (polling)
                await asyncio.sleep(0.02)
            async with visitor.get(opened.read_text()) as response:
                assert str(response.url) == entry["page"]
            process.send_signal(signal.SIGINT)
            _, errors = await process.communicate()
            assert (process.returncode, errors.decode()) == (0, "")
        finally:
            with suppress(ProcessLookupError):
                process.kill()


async def test_without_the_key_the_error_says_how_to_give_it() -> None:
    async with live_node("anna", swarm_key=KEY) as anna:
        error = str(await refused(anna.address))
        assert error.startswith(f"{anna.address} requires its swarm's key")
        assert "; pair this device (`p2pfl pair` at a member" in error
        assert "--key-file FILE, or in a strict swarm --cert FILE" in error
        assert "--key-file" in str(await refused(anna.url))


async def test_another_swarms_key_is_refused(tmp_path: Path) -> None:
    other = str(written(tmp_path / "other.key", SwarmKey.new().text))
    async with live_node("anna", swarm_key=KEY) as anna:
        error = str(await refused(anna.address, "--key-file", other))
        assert "its certificate is of another swarm's key" in error


# --- for Prometheus ------------------------------------------------------------------------------


def assert_valid(config: str, folder: Path) -> None:
    (folder / "prometheus.yml").write_text(config, encoding="utf-8")
    promtool_check("config", folder / "prometheus.yml")


async def test_prometheus_learns_where_open_nodes_are(
    tmp_path: Path, announce: Callable[..., None]
) -> None:
    async with live_node("anna") as anna, live_node("boris", is_shown=False) as boris:
        announce(kitchen=anna, attic=boris)
        config = (await invoke("--prometheus")).stdout
        assert config == (
            "scrape_configs:\n"
            '  - job_name: "p2pfl"\n'
            "    scrape_interval: 5s\n"
            "    static_configs:\n"
            "      # a node reuses its port if it is free; `p2pfl node --port PORT` fixes it\n"
            f'      - targets: ["{anna.address}", "{boris.address}"]\n'
        )
    assert_valid(config, tmp_path)


async def test_prometheus_gets_a_certificate_for_a_keyed_swarm(
    tmp_path: Path, key_file: str, announce: Callable[..., None]
) -> None:
    out = tmp_path / (
        "a #certificate ä.pem" if sys.platform == "win32" else 'a "certificate": ä.pem'
    )
    scraping = ("--prometheus", "--key-file", key_file, "--out", str(out))
    async with live_node("anna", swarm_key=KEY) as anna:
        announce(**{keyed_name(KEY.tag): anna})
        config = (await invoke(*scraping)).stdout
        quoted = json.dumps(str(out), ensure_ascii=False)
        dated = re.sub(r"until [-\d]{10} [:\d]{5} UTC", "until DATE", config)
        assert dated == (
            "scrape_configs:\n"
            '  - job_name: "p2pfl kitchen"\n'
            "    scrape_interval: 5s\n"
            "    scheme: https\n"
            "    tls_config:\n"
            "      # valid until DATE; readable by its owner alone, so\n"
            "      # Prometheus must run as that user, or get a copy\n"
            f"      cert_file: {quoted}\n"
            f"      key_file: {quoted}\n"
            f"      ca_file: {quoted}\n"
            "      server_name: p2pfl\n"
            "    static_configs:\n"
            "      # a node reuses its port if it is free; `p2pfl node --port PORT` fixes it\n"
            f'      - targets: ["{anna.address}"]\n'
        )
        assert has_mode(out, 0o600)
        assert "may be the only copy of a key" in str(await refused(*scraping))
    assert KEY.text not in out.read_text(encoding="utf-8")
    assert_valid(config, tmp_path)


def admitted(folder: Path, *options: str) -> tuple[str, ...]:
    """Admit a node to a strict swarm; return its --cert and --state-dir options."""
    key, state = folder / "admission.key", folder / f"state{len(options)}"
    if not key.exists():
        written(key, SwarmKey.new(ADMISSION).text)
    request, cert = json_output("id", "--state-dir", state)["request"], f"{state}.crt"
    output("cert", "issue", request, "--key-file", key, "--out", cert, *options)
    return "--cert", cert, "--state-dir", str(state)


def member(options: tuple[str, ...]) -> Credentials:
    """The credentials that these options mean."""
    _, cert, _, state = options
    return Credentials.issued(NodeKey.load(Path(state, NODE_KEY)), Path(cert), time.time())


async def test_in_a_strict_swarm_prometheus_uses_the_given_certificate(
    tmp_path: Path,
) -> None:
    _, cert, _, state = scraper = admitted(tmp_path, "--read-only")
    async with live_node("anna", credentials=member(admitted(tmp_path))) as anna:
        config = (await invoke(anna.address, "--prometheus", *scraper)).stdout
    for kind, path in {"cert": cert, "ca": cert, "key": Path(state, NODE_KEY)}.items():
        assert f"      {kind}_file: {json.dumps(str(path))}\n" in config
    assert_valid(config, tmp_path)


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is missing")
async def test_a_real_prometheus_scrapes_a_keyed_and_a_strict_swarm(
    tmp_path: Path, key_file: str
) -> None:
    found: list[dict[str, Any]] = []
    keyed = ("--key-file", key_file, "--out", str(tmp_path / "prometheus.pem"))
    async with (
        live_node("anna", swarm_key=KEY) as anna,
        live_node("boris", credentials=member(admitted(tmp_path)), swarm="attic") as boris,
        http_client() as browser,
    ):
        config = (await invoke(anna.address, "--prometheus", *keyed)).stdout
        strict = await invoke(boris.address, "--prometheus", *admitted(tmp_path, "--read-only"))
        config += strict.stdout.removeprefix("scrape_configs:\n")
        file = tmp_path / "prometheus.yml"
        file.write_text(config.replace("5s", "1s"), encoding="utf-8")
        with closing(socket.create_server(("127.0.0.1", 0))) as free:
            port = free.getsockname()[1]
        prometheus = await asyncio.create_subprocess_exec(
            "prometheus",
            f"--config.file={file}",
            f"--storage.tsdb.path={tmp_path / 'data'}",
            f"--web.listen-address=127.0.0.1:{port}",
            stderr=subprocess.DEVNULL,
        )
        where = f"http://127.0.0.1:{port}/api/v1/query?query=p2pfl_training_cycles_total"
        try:
            while len(found) < 2:
                await asyncio.sleep(0.2)
                with suppress(aiohttp.ClientError, ValueError):  # it begins
                    async with browser.get(where) as response:
                        answer = await response.json(content_type=None)
                    found = answer.get("data", {}).get("result", [])
        finally:
            prometheus.terminate()
            await prometheus.wait()
    assert {one["metric"]["job"] for one in found} == {"p2pfl kitchen", "p2pfl attic"}


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        (("--prometheus", "--open"), "--prometheus excludes --open and --json"),
        (("--prometheus", "--json"), "--prometheus excludes --open and --json"),
        (("--prometheus", "--key", KEY.text), "in a swarm with a key needs --out FILE"),
        (("--prometheus", "--out", "x.pem"), "leave it out, or add --prometheus and name a node"),
        (("--key", KEY.text, "--out", "x.pem"), "leave it out, or add --prometheus and"),
        (("--port", "8001"), "--port applies only to the proxy for a swarm with a key; leave it"),
    ],
)
async def test_conflicting_options_are_a_clear_error(
    options: tuple[str, ...], complaint: str
) -> None:
    error = await refused("127.0.0.1:9", *options)
    assert isinstance(error, ConfigError)
    assert complaint in str(error)


# --- errors --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "which", ["~nobody-of-this-name/x", "a" * 300 + "/x", "a\0/b", "/no/at/all"]
)
async def test_an_invalid_directory_is_a_clear_error(which: str) -> None:
    assert "is neither a directory nor an address" in str(await refused(which))


async def test_a_node_without_a_page_says_so(key_file: str) -> None:
    async with (
        live_node("anna", is_shown=False) as anna,
        live_node("boris", swarm_key=KEY, is_shown=False) as boris,
    ):
        for node, key in ((anna, ()), (boris, ("--key-file", key_file))):
            assert str(await refused(node.address, *key)) == (
                f"{node.address} has no page: start that node without --no-page"
            )


async def test_where_nothing_runs_the_error_names_the_fix(tmp_path: Path) -> None:
    async with live_node("anna") as anna:
        pass
    error = await refused(anna.address)
    assert isinstance(error, NetworkError)
    assert str(error) == (
        f"{anna.address} refuses the connection: nothing runs there; start a node there, or "
        "give the address that it prints"
    )
    error = await refused(str(tmp_path))
    assert isinstance(error, StateError)
    assert "`p2pfl node` prints its own" in str(error)


async def test_a_stranger_is_reported_and_a_node_that_hangs_up_is_no_crash() -> None:
    status = {}

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/":
            request.transport.abort()
        return web.json_response(status)

    async with RawTestServer(answer) as server:
        address = f"127.0.0.1:{server.port}"
        assert str(await refused(address)).startswith(f"{address} answers, but is not a node")
        status["node"] = "a" * 32
        assert (await invoke(address)).stdout == f"http://{address}/\n"


# --- the banner ----------------------------------------------------------------------------------


def test_a_node_says_where_its_page_is_or_how_to_open_it(tmp_path: Path, key_file: str) -> None:
    def line(address: str, **config: Any) -> str:
        status = {"age": 0, "parameters": 650, "layout": "0123456789abcdef"}
        running = SimpleNamespace(address=address, id="ab" * 16, status=lambda: status)
        ready = prepare(DeviceConfig(task="digits-numpy", **config))
        lines = banner(running, ready).splitlines()  # type: ignore[arg-type]
        return next((line for line in lines if line.startswith("page:")), "")

    assert line("127.0.0.1:4000", open=True) == "page:   http://127.0.0.1:4000/"
    assert line("127.0.0.1:4000", page=False) == ""
    assert line("127.0.0.1:4000", name="anna") == "page:   p2pfl page anna --open"
    state = tmp_path / "my state"
    for access in {}, {"key_file": key_file}, {"cert": admitted(tmp_path)[1]}:
        assert line("127.0.0.1:4000", **access, state_dir=str(state)) == (
            f"page:   p2pfl page {quote(str(state))} --open"
        )


async def test_with_a_key_the_commands_of_the_banner_can_be_pasted(
    tmp_path: Path, key_file: str
) -> None:
    local = {"bind": "127.0.0.1", "mdns": False, "state_dir": str(tmp_path / "my state")}
    ready = prepare(DeviceConfig(task="digits-numpy", name="anna", key_file=key_file, **local))
    async with run_node(ready) as running:
        lines = dict(one.split(":", 1) for one in banner(running, ready).splitlines())
        _, *status = shlex.split(
            lines["status"].removesuffix(f"(at {running.address}; Ctrl-C stops)")
        )
        assert (await asyncio.to_thread(json_output, *status))["name"] == "anna"
        assert shlex.split(lines["page"]) == ["p2pfl", "page", *status[1:], "--open"]


@pytest.mark.extended
def test_a_node_writes_scalars_for_tensorboard_and_says_where_its_page_is(tmp_path: Path) -> None:
    pytest.importorskip("torch", reason="torch is missing")
    pytest.importorskip("tensorboard", reason="tensorboard is missing")
    command = [sys.executable, "-W", "error", "-m", "p2pfl", "node", "digits-numpy", "--no-mdns"]
    command += ["--bind", "127.0.0.1", "--cycles", "1", "--state-dir", str(tmp_path / "state")]
    command += ["--tensorboard", str(tmp_path / "tb"), "--name", "anna"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr
    assert re.search(r"^page:   p2pfl page .*state'? --open$", done.stdout, re.M)
    (folder,) = (tmp_path / "tb").iterdir()
    assert folder.name.startswith("anna-")
    assert list(folder.glob("events.out.tfevents.*"))
