"""Real `p2pfl node` processes for tests: start them, ask them, signal them, and never leave one.

    async def test_...(nodes: Nodes) -> None:             # a fixture of conftest.py
        anna, boris = nodes.start("anna", "--shard", "1/2"), nodes.start("boris", "--shard", "2/2")
        await nodes.ready()
        await anna.until(lambda now: boris.id in alive(now))
        boris.send(signal.SIGSTOP)

On a host of a `Lan` (`nodes.start("anna", lan=lan, host=0)`) a node uses that host's network, and
is asked from inside it, so that one whose cable is pulled still answers us.

What a test waits for is a condition with a bound, never a period; and however a
test ends, its processes end first. None of them may ever print a traceback.

To import p2pfl takes two seconds of a processor, most of such a test. So commands are forked from a
process that has done it; only those that a test runs by `PROGRAM` itself begin from nothing.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import multiprocessing
import os
import re
import secrets
import signal
import ssl
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import forkserver
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any, TypeVar
from unittest.mock import patch
from urllib.error import URLError
from urllib.request import urlopen

from p2pfl.cli.access import saved_credentials
from p2pfl.core.events import Event
from p2pfl.lan.credentials.certificates import Credentials
from p2pfl.scenario.process_engine.guard import Guard
from p2pfl.storage.identity import JOURNAL
from p2pfl.storage.journal import events
from p2pfl.storage.state_files import local_address
from tests.integration.netns import Lan, move_to

PATIENCE_S = 90.0
"""How long anything may take on a busy machine; what is awaited usually comes within seconds."""
TASK = "digits-numpy"
PROGRAM = (sys.executable, "-W", "error", "-m", "p2pfl")

_POLL_S = 0.1
_ANSWER_S = 5.0
_STATUS = re.compile(r"^status: (?:p2pfl status|http://([^\s/]+)/)", re.MULTILINE)
_TRACEBACK = re.compile(r"Traceback|Exception ignored|Warning: ")
_CLONE_NEWNET = 0x40000000

Status = Mapping[str, Any]
E = TypeVar("E", bound=Event)

_SERVER = forkserver.ForkServer()
"""Not the one of `multiprocessing`, which a node in this process tells to import torch instead."""
_SERVER.set_forkserver_preload(["__main__", __name__, "p2pfl.build", "p2pfl.cli.node", "zeroconf"])
_FORKING = threading.Lock()


class Forked:
    """A `p2pfl` command in a process of its own, with what the tests use of `subprocess.Popen`.

    Args:
        arguments: of the command.
        out, errors: files that it appends to.
        group: the process group that it joins; 0 begins one.
        namespace: that of a host of a `Lan`, if it is to run there.
    """

    def __init__(
        self, arguments: Sequence[str], out: Path, errors: Path, group: int = 0, namespace: str = ""
    ) -> None:
        given = arguments, str(out), str(errors), group, namespace, dict(os.environ)
        self._process = multiprocessing.get_context("forkserver").Process(target=_run, args=given)
        connect = _SERVER.connect_to_new_process
        with _FORKING, patch.object(forkserver, "connect_to_new_process", connect):
            self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Its exit code; None while it runs."""
        return self._process.exitcode

    def wait(self, seconds: float | None = None) -> int | None:
        """The same, once it has ended, or after so long."""
        self._process.join(seconds)
        return self._process.exitcode

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, if it runs."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """End it now."""
        self.send_signal(signal.SIGKILL)


def _run(
    arguments: Sequence[str],
    out: str,
    errors: str,
    group: int,
    namespace: str,
    environment: Mapping[str, str],
) -> None:
    from p2pfl.cli import main

    os.environ.clear()  # the server still has that of the test that began it
    os.environ.update(environment)
    os.setpgid(0, group)
    for number, path in ((1, out), (2, errors)):
        os.dup2(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), number)
    if namespace:
        move_to(namespace)
    warnings.simplefilter("error")
    main(list(arguments))


class NodeProcess:
    """One node, over all its starts.

    Attributes:
        name: its label.
        state_dir: where its identity, checkpoint and journal live.
        address: where it serves, `host:port`; known once `ready` returned.
        id: its node id; known once `ready` returned.
        last: the status it gave last.
        tls: the client context that its status is fetched with, in place of one with its own key.
    """

    def __init__(
        self,
        name: str,
        command: list[str],
        folder: Path,
        guard: Guard,
        lan: Lan | None = None,
        host: int = 0,
    ) -> None:
        self.name = name
        self.state_dir = folder / name
        self.address = self.id = ""
        self.last: Status = {}
        self._own_tls: ssl.SSLContext | None = None
        self.tls: ssl.SSLContext | None = None
        self._command = command
        self._out, self._errors = folder / f"{name}.out", folder / f"{name}.err"
        self._guard = guard
        self._lan, self._host = lan, host
        self._process: subprocess.Popen[bytes] | Forked | None = None
        self._poller: ThreadPoolExecutor | None = None
        self._output_offset = 0

    # --- its process -----------------------------------------------------------------------------

    def start(self, *options: str, out: IO[bytes] | None = None) -> None:
        """Start it, or start it again, with further options: it then continues.

        With `out`, what it says goes there, and `address` is for the caller to find out.
        """
        self._output_offset, self.address, self._own_tls = len(self.output), "", None
        command = [*self._command, *options]
        if out is None and tuple(command[: len(PROGRAM)]) == PROGRAM:
            arguments = command[len(PROGRAM) :]
            namespace = self._lan.namespace(self._host) if self._lan else ""
            self._process = Forked(arguments, self._out, self._errors, self._guard.group, namespace)
        else:
            command = self._lan.command(self._host, command) if self._lan else command
            with self._out.open("ab") as output, self._errors.open("ab") as errors:
                self._process = self._guard.start(command, out=out or output, errors=errors)
        self._close_poller()
        # its one thread lives in the network that the process lives in
        self._poller = ThreadPoolExecutor(1, initializer=_enter, initargs=(self._process.pid,))

    def send(self, number: signal.Signals) -> None:
        """Send a signal."""
        self._running.send_signal(number)

    async def ended(self, patience_s: float = PATIENCE_S) -> int:
        """Its exit code, once it ended."""
        until = time.monotonic() + patience_s
        while (code := self._running.poll()) is None:
            if time.monotonic() > until:
                raise AssertionError(f"{self.name} runs after {patience_s} s\n{self.report()}")
            await asyncio.sleep(0.02)
        return code

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Ask it to end, and see that it does so; its exit code."""
        self.send(number)
        return await self.ended()

    async def kill(self) -> None:
        """SIGKILL: it saves nothing and says nothing."""
        self.send(signal.SIGKILL)
        await self.ended()

    def destroy(self) -> None:
        """End it whatever its condition."""
        self._close_poller()
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._process.wait()

    @property
    def _running(self) -> subprocess.Popen[bytes] | Forked:
        assert self._process is not None, f"{self.name} was not started"
        return self._process

    @property
    def pid(self) -> int:
        """Of its latest start."""
        return self._running.pid

    @property
    def memory_bytes(self) -> int:
        """What it holds in memory now."""
        status = Path(f"/proc/{self.pid}/status").read_text(encoding="ascii")
        kilobytes = re.search(r"^VmRSS:\s+(\d+) kB", status, re.MULTILINE)
        assert kilobytes is not None
        return int(kilobytes[1]) * 1024

    # --- status and output -----------------------------------------------------------------------

    async def ready(self, patience_s: float = PATIENCE_S) -> Status:
        """Its first status, once this start has printed its address and replies."""
        until = time.monotonic() + patience_s
        while (match := _STATUS.search(self.output, self._output_offset)) is None:
            if self._running.poll() is not None or time.monotonic() > until:
                raise AssertionError(f"{self.name} does not come up\n{self.report()}")
            await asyncio.sleep(_POLL_S / 2)
        self.address = (match[1] or local_address(self.state_dir)).replace("localhost", "127.0.0.1")
        now = await self.until(bool, until - time.monotonic())
        self.id = now["node"]
        return now

    async def status(self) -> Status:
        """A status that was computed after this call began: the node caches it for a moment.

        Raises:
            OSError: it does not answer.
            AssertionError: it stops answering.
        """
        cached = await self._read_status()
        return await self.until(lambda now: now["uptime_s"] != cached["uptime_s"])

    async def _read_status(self) -> Status:
        assert self._poller is not None
        if not (self.tls or self._own_tls) and (own := saved_credentials(self.state_dir)):
            self._own_tls = own.client_context()
        loop, tls = asyncio.get_running_loop(), self.tls or self._own_tls
        until = time.monotonic() + _ANSWER_S
        while True:
            try:
                asked = loop.run_in_executor(self._poller, _fetch_status, self.address, tls)
                self.last = await asked
                return self.last
            except URLError as error:
                # a node drops handshakes past a rate per address, and here all callers have one
                was_dropped = isinstance(error.reason, ConnectionResetError | ssl.SSLEOFError)
                if not (tls and was_dropped) or time.monotonic() > until:
                    raise
            await asyncio.sleep(_POLL_S)

    async def until(
        self, claim: Callable[[Status], object], patience_s: float = PATIENCE_S
    ) -> Status:
        """The first status of which `claim` is true."""
        until = time.monotonic() + patience_s
        if not self.address:
            await self.ready(patience_s)
        while True:
            with suppress(OSError):
                now = await self._read_status()
                if claim(now):
                    return now
            if self._running.poll() is not None or time.monotonic() > until:
                raise AssertionError(f"{self.name}: it never came true\n{self.report()}")
            await asyncio.sleep(_POLL_S)

    def events(self, kind: type[E]) -> list[E]:
        """What its journal holds of one kind, oldest first; all its starts."""
        return events(self.state_dir / JOURNAL, kind)

    @property
    def output(self) -> str:
        """Its standard output."""
        return self._out.read_text() if self._out.exists() else ""

    @property
    def errors(self) -> str:
        """Its standard error."""
        return self._errors.read_text() if self._errors.exists() else ""

    def report(self) -> str:
        """What is known of it, for a test that fails."""
        code = None if self._process is None else self._process.poll()
        return "\n".join(
            (
                f"--- {self.name}, exit code {code}: {' '.join(self._command)}",
                f"--- last status: {json.dumps(self.last, indent=1)}",
                f"--- output: {self.output[-2000:]}",
                f"--- errors: {self.errors[-4000:]}",
            )
        )

    def _close_poller(self) -> None:
        if self._poller is not None:
            self._poller.shutdown(wait=False, cancel_futures=True)


class Nodes:
    """The nodes of one test, of one swarm unless told otherwise.

    Attributes:
        swarm: its name, which nobody else on this device uses.
    """

    def __init__(self, folder: Path) -> None:
        self.swarm = f"test-{os.getpid()}-{secrets.token_hex(3)}"
        self._folder = folder
        self._guard = Guard()
        self._nodes: list[NodeProcess] = []

    def start(self, name: str, *options: str, **where: Any) -> NodeProcess:
        """Start a node; the arguments are those of `planned`."""
        node = self.planned(name, *options, **where)
        node.start()
        return node

    def planned(
        self,
        name: str,
        *options: str,
        task: str = TASK,
        swarm: str | None = None,
        lan: Lan | None = None,
        host: int = 0,
        observer: Credentials | None = None,
        program: Sequence[str] = PROGRAM,
    ) -> NodeProcess:
        """A node on loopback or on a host of the LAN, not yet started; `options` are its own."""
        where = () if lan is not None else ("--interface", "lo")
        who = ("--swarm", swarm or self.swarm, "--name", name)
        state = ("--state-dir", str(self._folder / name))
        command = [*program, "-v", "node", task, *who, *state, *where, *options]
        node = NodeProcess(name, command, self._folder, self._guard, lan, host)
        node.tls = observer.client_context() if observer else None
        self._nodes.append(node)
        return node

    async def ready(self) -> None:
        """Wait until all have come up."""
        for node in self._nodes:
            await node.ready()

    def close(self) -> None:
        """End them all; none of them may ever have printed a traceback."""
        for node in self._nodes:
            node.destroy()
        self._guard.close()
        for node in self._nodes:
            assert not _TRACEBACK.search(node.errors), node.report()


@dataclass(frozen=True)
class Result:
    """The exit code and output of a command."""

    code: int
    out: str
    errors: str


async def p2pfl(*arguments: str) -> Result:
    """Run a command that ends by itself."""
    return await asyncio.to_thread(_ended, arguments)


def _ended(arguments: Sequence[str]) -> Result:
    with TemporaryDirectory() as folder:
        out, errors = Path(folder, "out"), Path(folder, "errors")
        process = Forked(arguments, out, errors)
        code = process.wait(PATIENCE_S)
        process.kill()
        assert code is not None, f"{arguments} runs after {PATIENCE_S} s"
        return Result(code, out.read_text(), errors.read_text())


# --- claims about a status -----------------------------------------------------------------------


def alive(now: Status) -> set[str]:
    """Ids of the other members that it considers alive."""
    return {m["node"] for m in now["members"] if m["status"] == "alive"}


def belief(now: Status, node: str) -> str:
    """What it believes of one member; "unknown" of a stranger."""
    return next((m["status"] for m in now["members"] if m["node"] == node), "unknown")


def accuracy(now: Status) -> float:
    """Its test accuracy, 0 before the first evaluation."""
    return now["accuracy"] or 0.0


def mixed(now: Status) -> int:
    """Exchanges that took effect, as initiator and as responder."""
    return sum(role.get("flow", 0) for role in now["exchanges"].values())


def refusals(now: Status, reason: str) -> int:
    """The number of refusals whose reason contains `reason`."""
    return sum(
        count
        for reasons in now["refusals"].values()
        for text, count in reasons.items()
        if reason in text
    )


def mean_accuracy(nodes: Collection[NodeProcess]) -> float:
    """The mean over the nodes' latest statuses."""
    return sum(accuracy(node.last) for node in nodes) / len(nodes)


async def until_all(nodes: Collection[NodeProcess], claim: Callable[[Status], object]) -> None:
    """Wait until `claim` was true of each of them."""
    async with asyncio.TaskGroup() as tasks:
        for node in nodes:
            tasks.create_task(node.until(claim))


async def until_together(
    nodes: Collection[NodeProcess],
    claim: Callable[[Sequence[Status]], object],
    patience_s: float = PATIENCE_S,
) -> None:
    """Wait until `claim` is true of what all of them say at about the same time."""
    until = time.monotonic() + patience_s
    while True:
        with suppress(OSError):
            if claim([await node._read_status() for node in nodes]):
                return
        if time.monotonic() > until:
            raise AssertionError("\n".join(node.report() for node in nodes))
        await asyncio.sleep(_POLL_S)


async def until_mean(nodes: Collection[NodeProcess], least: float) -> None:
    """Wait until the mean accuracy of the nodes is at least that."""
    await until_together(nodes, lambda found: sum(map(accuracy, found)) / len(found) >= least)


def _fetch_status(address: str, tls: ssl.SSLContext | None) -> Status:
    url = f"{'https' if tls else 'http'}://{address}/v1/status"
    with urlopen(url, timeout=_ANSWER_S, context=tls) as reply:
        found: Status = json.load(reply)
    return found


def _enter(pid: int) -> None:
    """Make this thread use the network of that process: it may be on another host."""
    theirs = Path(f"/proc/{pid}/ns/net")
    if theirs.readlink() == Path("/proc/thread-self/ns/net").readlink():
        return
    libc = ctypes.CDLL(None, use_errno=True)
    with theirs.open("rb") as network:
        if libc.setns(network.fileno(), _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "cannot enter the network of the node")
