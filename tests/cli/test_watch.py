from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import Result

from p2pfl.cli.watch import Snapshot, _print_lines, follow
from p2pfl.dashboard.server import EVERY_S
from p2pfl.errors import ConfigError, NetworkError
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.lan.credentials.keys import NodeKey, SwarmKey
from p2pfl.lan.discovery.announcement import Announcement
from p2pfl.lan.discovery.mdns import Mdns
from p2pfl.machine.worker import background
from tests.cli.commands import p2pfl, written
from tests.cli.watch_server import Server, id_of, node_row, view
from tests.platforms import needs_posix

TIMEOUT_S = 60.0
COMMAND = [sys.executable, "-m", "p2pfl", "watch"]


@pytest.fixture(autouse=True)
def _retry_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.cli.watch.RETRY_S", 0.05)


def server(place: int = 0, count: int = 3, **changes: object) -> Server:
    return Server(lambda: view(place, count, time.time(), **changes))


async def invoke(*arguments: str) -> Result:
    """Run `p2pfl watch` in a thread, because the servers use this event loop."""
    return await asyncio.to_thread(p2pfl, "watch", *arguments)


# --- once ----------------------------------------------------------------------------------------


async def test_once_prints_a_table() -> None:
    async with server().running() as anna:
        result = await invoke("--once", f"http://{anna.address}")
    assert result.exit_code == 0
    lines = result.output.splitlines()
    assert lines[0] == "swarm 'kitchen'  3 nodes: 3 training"
    assert [line.split()[0] for line in lines[4:7]] == ["anna", "boris", "chloe"]
    assert lines[-1] == f"source    following anna ({anna.address})"
    assert "\x1b" not in result.output


async def test_json_prints_the_view_of_the_first_node_that_answers() -> None:
    shown = view(0, later={"what": "this version does not know"})
    async with Server(lambda: shown).running() as anna:
        result = await invoke("--json", "127.0.0.1:1", anna.address)
        assert json.loads(result.output) == shown
        result = await invoke("--once", "--swarm", "garden", anna.address)
    assert isinstance(result.exception, NetworkError)
    assert str(result.exception).endswith(": it is in swarm 'kitchen'")


async def test_it_is_an_error_if_no_node_replies() -> None:
    result = await invoke("--once", "127.0.0.1:1", "localhost:1")
    assert isinstance(result.exception, NetworkError)
    assert str(result.exception).startswith("cannot follow 127.0.0.1:1: nothing runs there; ")


@pytest.mark.parametrize(
    ("address", "fix"),
    [
        *(("localhost", "HOST:PORT"), ("http://10.0.0.1", "HOST:PORT"), ("", "HOST:PORT")),
        ("https://127.0.0.1:1", "--key-file"),
    ],
)
async def test_an_invalid_address_gets_a_hint(address: str, fix: str) -> None:
    result = await invoke("--once", address)
    assert isinstance(result.exception, ConfigError)
    assert fix in str(result.exception)


async def test_a_keyed_swarm_requires_its_key(tmp_path: Path) -> None:
    key = SwarmKey.new()
    file = written(tmp_path / "swarm.key", key.text)
    node = server()
    node.credentials = Credentials.member(NodeKey.new(), key)
    async with node.running():
        result = await invoke("--once", "--key-file", str(file), node.address)
        assert result.output.startswith("swarm 'kitchen'  3 nodes")
        result = await invoke("--once", node.address)
        assert isinstance(result.exception, NetworkError)


# --- what mDNS finds ------------------------------------------------------------------------------


@asynccontextmanager
async def announced(place: int, swarm: str, address: str) -> AsyncIterator[None]:
    """Announce a node by mDNS on loopback."""
    announcement = Announcement(id_of(place), "made", swarm, "9a8b7c6d5e4f3a2b", "3")
    events = Mdns(announcement, lambda: address, interfaces=["lo"]).events()

    async def listen() -> None:
        async for _ in events:
            pass

    async with background(mdns=listen()):
        yield


async def test_without_an_address_nodes_are_found_by_mdns() -> None:
    swarm, other = f"watched-{os.getpid()}", f"other-{os.getpid()}"
    async with (
        server(swarm=swarm).running() as node,
        announced(0, swarm, node.address),
        announced(1, other, "127.0.0.1:1"),
    ):
        result = await invoke("--once", "--interface", "lo", "--swarm", swarm)
        assert result.exit_code == 0, result.exception
        assert result.output.startswith(f"swarm '{swarm}'  3 nodes")
        result = await invoke("--once", "--interface", "lo")
    assert isinstance(result.exception, NetworkError)
    assert all(f"'{name}'" in str(result.exception) for name in (swarm, other))
    assert str(result.exception).endswith("choose one with --swarm, or name a node")


# --- which node is followed -----------------------------------------------------------------------

type Until = Callable[[Callable[[Snapshot], object]], Awaitable[Snapshot]]


@asynccontextmanager
async def followed(*addresses: str, **options: Any) -> AsyncIterator[Until]:
    """Yield a function that waits for the next snapshot that meets a condition."""
    async with asyncio.timeout(TIMEOUT_S), aclosing(follow(addresses, **options)) as snapshots:

        async def until(condition: Callable[[Snapshot], object]) -> Snapshot:
            async for snapshot in snapshots:
                if condition(snapshot):
                    return snapshot
            raise AssertionError("it ended")

        yield until


async def test_watch_fails_over_to_another_member_and_reports_it() -> None:
    async with server(1).running() as boris, AsyncExitStack() as stack:
        known = [node_row(0, is_self=True), node_row(1, addresses=[boris.address])]
        anna = await stack.enter_async_context(server(0, nodes=known).running())
        async with followed(anna.address) as until:
            snapshot = await until(lambda snapshot: snapshot.is_live)
            assert snapshot.source == f"following anna ({anna.address})"
            await stack.aclose()
            gone = await until(lambda snapshot: not snapshot.is_live)
            assert gone.source.startswith(f"anna ({anna.address}) is gone: it ")
            snapshot = await until(lambda snapshot: snapshot.is_live)
            assert snapshot.source == f"following boris ({boris.address}), since {gone.source}"


async def test_watch_reconnects_to_its_only_node() -> None:
    node = server()
    async with node.running():
        pass
    async with followed(node.address) as until:
        assert "nothing runs there" in (await until(lambda _: True)).source
        async with node.running():
            await until(lambda snapshot: snapshot.is_live)
        await until(lambda snapshot: not snapshot.is_live)
        async with node.running():
            await until(lambda snapshot: snapshot.is_live)


async def test_a_node_that_falls_silent_is_gone() -> None:
    node = server()
    node.every_s = TIMEOUT_S
    async with node.running(), followed(node.address, silent_s=0.2) as until:
        await until(lambda snapshot: snapshot.is_live)
        gone = await until(lambda snapshot: not snapshot.is_live)
        assert gone.source.endswith("is gone: it was silent for 0.2 s")


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (web.Response(status=503, text="16 watch\x1b already"), "it answers 503: 16 watch?"),
        (
            web.Response(status=400, text="in a swarm with a key: start"),
            "closed swarm; pair this device",
        ),
        (web.Response(status=302, headers={"Location": "/x"}), "it answers 302"),
        (web.Response(text="<html>"), "it is not a p2pfl node"),
        (web.Response(text="event: view\ndata: {\n\n"), "in an unknown format"),
        (web.Response(text=f"event: view\ndata: {'[' * 100_000}\n\n"), "in an unknown format"),
        (web.Response(text="event: view\ndata: {}\n\n"), "in an unknown format"),
    ],
)
async def test_a_server_that_is_not_a_node_is_reported(answer: web.Response, why: str) -> None:
    async def handle(_: web.BaseRequest) -> web.Response:
        return answer

    async with RawTestServer(handle) as stranger, followed(f"127.0.0.1:{stranger.port}") as until:
        snapshot = await until(lambda _: True)
    assert why in snapshot.source
    assert not snapshot.is_live


# --- lines ----------------------------------------------------------------------------------------


async def start_piped(*arguments: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *(*COMMAND, "--every", "0.2", *arguments),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )


@pytest.mark.extended
@needs_posix
async def test_piped_watch_prints_lines_until_interrupted() -> None:
    node = server()
    async with asyncio.timeout(TIMEOUT_S), node.running():
        process = await start_piped("127.0.0.1:1", node.address)
        assert process.stdout is not None
        lines = [(await process.stdout.readuntil()).decode()]
        assert "cannot follow 127.0.0.1:1: nothing runs there" in lines[0]
        while sum("3 nodes: 3 training" in line for line in lines) < 3:
            lines.append((await process.stdout.readuntil()).decode())
        death = {"at": time.time(), "kind": "dead", "node": id_of(2), "detail": "no answer for 5 s"}
        at_once = [death, death | {"node": id_of(1)}]
        node.make_view = lambda: view(0, 3, time.time(), timeline=at_once)
        while "chloe dead: no answer for 5 s" not in lines[-1]:
            lines.append((await process.stdout.readuntil()).decode())
        process.send_signal(signal.SIGINT)
        _, errors = await process.communicate()
    assert (process.returncode, errors) == (0, b"")
    assert all(re.match(r"\d\d:\d\d:\d\d  ", line) for line in lines)
    assert "boris dead" in lines[-2]
    assert all(line[:-1].isprintable() for line in lines)


async def test_a_search_in_vain_is_told_once(capsys: pytest.CaptureFixture[str]) -> None:
    async def searching() -> AsyncIterator[Snapshot]:
        for source in ["looking for nodes", "no interface can be used"] * 5:
            yield Snapshot(None, source, is_live=False)

    await _print_lines(searching(), 5.0)
    assert len(capsys.readouterr().out.splitlines()) == 2


@pytest.mark.slow
async def test_a_closed_pipe_ends_it_quietly() -> None:
    async with asyncio.timeout(TIMEOUT_S), server().running() as node:
        process = await asyncio.create_subprocess_shell(
            f"{' '.join(COMMAND)} --every 0.2 {node.address} </dev/null | head -n 1",
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        output, errors = await process.communicate()
    assert output.count(b"\n") == 1
    assert errors == b""


# --- on a terminal --------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs a pseudo-terminal")
async def test_without_textual_the_error_says_what_to_install() -> None:
    script = (
        "import sys\nsys.modules['textual'] = None\nfrom p2pfl.cli import main\n"
        "main(['watch', '127.0.0.1:1'])"
    )
    ours, theirs = os.openpty()
    try:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", script),
            stdin=theirs,
            stdout=theirs,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, "TERM": "xterm-256color"},
        )
        async with asyncio.timeout(TIMEOUT_S):
            _, errors = await process.communicate()
    finally:
        os.close(ours)
        os.close(theirs)
    assert process.returncode == 2
    assert errors.decode().strip() == (
        "p2pfl: the screen (--once prints a table instead) needs textual, which is not installed; "
        "pip install textual"
    )


class Tmux:
    """A terminal of its own, with a shell in it."""

    def __init__(self, folder: Path) -> None:
        self._socket = str(folder / "tmux")

    async def __call__(self, *words: str) -> str:
        process = await asyncio.create_subprocess_exec(
            *("tmux", "-S", self._socket, "-f", "/dev/null", *words),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={**os.environ, "LC_ALL": "C.UTF-8"} | {"TMUX": ""},
        )
        output, _ = await process.communicate()
        return output.decode()

    async def start(self, columns: int, lines: int) -> None:
        size = ("-x", str(columns), "-y", str(lines))
        await self("new-session", "-d", *size, "env", "-i", *_ENVIRONMENT, "sh")

    async def type(self, *keys: str) -> None:
        await self("send-keys", *keys)

    async def until(self, condition: Callable[[str], object]) -> str:
        """Wait until the screen meets a condition; show it on timeout."""
        seen = ""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not condition(seen := await self("capture-pane", "-p")):  # noqa: ASYNC110 (polling)
                    await asyncio.sleep(0.1)
        except TimeoutError:
            raise AssertionError(f"instead there is:\n{seen}") from None
        return seen


_ENVIRONMENT = [
    *("TERM=tmux-256color", "PS1=$ ", "LC_ALL=C.UTF-8", f"HOME={Path.home()}"),
    f"PATH={os.environ.get('PATH', os.defpath)}",
]


@asynccontextmanager
async def terminal(folder: Path, columns: int, lines: int) -> AsyncIterator[Tmux]:
    if shutil.which("tmux") is None:
        pytest.skip("tmux is not installed")
    tmux = Tmux(folder)
    await tmux.start(columns, lines)
    try:
        yield tmux
    finally:
        await tmux("kill-server")
        with suppress(FileNotFoundError):
            (folder / "tmux").unlink()


async def is_clean(tmux: Tmux) -> bool:
    """The terminal is as a shell expects it."""
    flags = "#{alternate_on} #{cursor_flag} #{mouse_any_flag} #{keypad_cursor_flag}"
    return await tmux("display-message", "-p", flags) == "0 1 0 0\n"


@pytest.mark.extended
async def test_watch_is_interactive_on_a_terminal_and_restores_it(tmp_path: Path) -> None:
    node = server(0, 12, throttled=["training paused until 07:00"])
    node.every_s = EVERY_S  # as a real node; a starved machine cannot even parse ten a second
    async with node.running(), terminal(tmp_path, 80, 24) as tmux:
        await tmux.until(lambda seen: "$" in seen)
        watch = f"{' '.join(COMMAND)} {node.address}; echo exit code $?"
        await tmux.type("echo here before", "Enter", watch, "Enter")
        seen = await tmux.until(lambda seen: "anna" in seen and "mean" in seen)
        assert "swarm 'kitchen'  12 nodes: 12 training" in seen
        assert "training paused until 07:00" in seen
        assert "here before" not in seen
        await tmux("resize-window", "-x", "160", "-y", "50")
        await tmux.until(lambda seen: "latest exchanges" in seen)
        await tmux("resize-window", "-x", "80", "-y", "24")
        await tmux.until(lambda seen: "q quit" in seen and "latest exchanges" not in seen)
        await tmux.type("q")
        seen = await tmux.until(lambda seen: re.search(r"exit code \d", seen, re.M))
        assert "here before" in seen
        assert "exit code 0" in seen
        assert "kitchen" not in seen
        assert await is_clean(tmux)


@pytest.mark.extended
@pytest.mark.parametrize("way", ["C-c", "TERM", "HUP"])
async def test_however_it_ends_the_terminal_is_clean(tmp_path: Path, way: str) -> None:
    async with terminal(tmp_path, 80, 24) as tmux:
        await tmux.until(lambda seen: "$" in seen)
        watch = f"{' '.join(COMMAND)} 127.0.0.1:1 & echo $! >{tmp_path}/pid; fg; echo exit code $?"
        await tmux.type("set -m; clear", "Enter", watch, "Enter")
        await tmux.until(lambda seen: "nothing runs there" in seen)
        if way == "C-c":
            await tmux.type("C-c")
        else:
            pid = int((tmp_path / "pid").read_text(encoding="utf-8"))
            os.kill(pid, getattr(signal, f"SIG{way}"))
        seen = await tmux.until(lambda seen: re.search(r"^exit code \d", seen, re.M))
        assert "exit code 0" in seen
        assert "Traceback" not in seen
        assert await is_clean(tmux)
