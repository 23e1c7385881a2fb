"""Real mDNS: between nodes on loopback, and between hosts that are network namespaces.

Run as a program, this file is a node on such a host, which prints what it discovers.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import asdict
from typing import Any

import pytest
from aiohttp import web
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from p2pfl.errors import NetworkError
from p2pfl.lan.addresses import join
from p2pfl.lan.discovery.announcement import SERVICE, Announcement
from p2pfl.lan.discovery.diagnostics import diagnose, exit_code, render
from p2pfl.lan.discovery.mdns import POLL_S, Mdns, browse
from p2pfl.machine.worker import background
from p2pfl.ports import PeerAnnouncement
from tests.integration.netns import Lan, needs_netns

PATIENCE_S = 90.0
LAYOUT = "9a8b7c6d5e4f3a2b"
SWARM = f"discovery-{os.getpid()}"
# Others may test on this machine's loopback at the same time: our ids are our own.
ANNA, BORIS, CHLOE = (f"{letter * 4}{os.getpid():08x}".ljust(32, "0") for letter in "abc")


class Announcements:
    """The announcements that one node receives."""

    def __init__(self) -> None:
        self.received: list[PeerAnnouncement] = []
        self._awaited = 0
        self._has_more = asyncio.Event()

    def note(self, seen: PeerAnnouncement) -> None:
        self.received.append(seen)
        self._has_more.set()

    async def until(self, wanted: Callable[[PeerAnnouncement], bool]) -> PeerAnnouncement:
        """The next announcement that is wanted."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                while self._awaited < len(self.received):
                    self._awaited += 1
                    if wanted(self.received[self._awaited - 1]):
                        return self.received[self._awaited - 1]
                self._has_more.clear()
                await self._has_more.wait()

    async def sees(self, node: str) -> PeerAnnouncement:
        """The latest announcement of a node that is there; waits for one if need be."""
        latest = next((seen for seen in reversed(self.received) if seen.node == node), None)
        if latest is not None and not latest.gone:
            return latest
        return await self.until(lambda seen: seen.node == node and not seen.gone)


@asynccontextmanager
async def here(
    node: str, port: int = 4000, *, swarm: str = SWARM, host: str = "0.0.0.0"
) -> AsyncIterator[Announcements]:
    """A node on loopback."""
    announcements = Announcements()
    announcement = Announcement(node, "laptop", swarm, LAYOUT, "1")
    mdns = Mdns(announcement, lambda: f"{host}:{port}", interfaces=["lo"], poll_s=0.2)

    async def follow() -> None:
        async for seen in mdns.events():
            announcements.note(seen)

    async with background(mdns=follow()):
        yield announcements


@asynccontextmanager
async def on(lan: Lan, host: int, node: str, *options: str) -> AsyncIterator[Announcements]:
    """A node on a host of a LAN."""
    argv = lan.command(host, [sys.executable, "-W", "error", __file__, node, *options])
    process = await asyncio.create_subprocess_exec(*argv, stdout=asyncio.subprocess.PIPE)
    announcements, out = Announcements(), process.stdout
    assert out is not None

    async def read() -> None:
        while line := await out.readline():
            fields = json.loads(line)
            announcements.note(
                PeerAnnouncement(**fields | {"addresses": tuple(fields["addresses"])})
            )

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(read())
        try:
            yield announcements
        finally:
            process.send_signal(signal.SIGTERM)
            assert await process.wait() == 0


# --- on loopback ---------------------------------------------------------------------------------


async def test_nodes_come_go_with_a_goodbye_and_come_again() -> None:
    async with here(ANNA) as anna:
        async with here(BORIS, 4002, swarm="kitchen") as boris:
            assert await boris.sees(ANNA)
            seen = await anna.sees(BORIS)
            assert seen == PeerAnnouncement(
                ("127.0.0.1:4002",), BORIS, "kitchen", LAYOUT, "1", "laptop"
            )
        left = await anna.until(lambda seen: seen.node == BORIS and seen.gone)
        assert left.addresses == ("127.0.0.1:4002",)
        async with here(BORIS, 4003):
            assert (await anna.sees(BORIS)).addresses == ("127.0.0.1:4003",)
    assert all(seen.node != ANNA for seen in anna.received), "it discovered itself"


async def test_browsing_lists_only_nodes_that_serve_on_the_interface() -> None:
    async with here(ANNA), here(BORIS, host="192.0.2.77") as boris, here(CHLOE) as chloe:
        await chloe.sees(ANNA)
        await boris.sees(CHLOE)
        nodes = {seen.node for seen in await browse(2.5, ["lo"])}
    assert {ANNA, CHLOE} <= nodes
    assert BORIS not in nodes
    with pytest.raises(NetworkError, match="unknown interface 'nowhere0', known: "):
        await browse(0.1, ["nowhere0"])


async def test_garbage_on_the_wire_disturbs_nothing() -> None:
    good = Announcement(CHLOE, "chloe", SWARM, LAYOUT, "1").service(["127.0.0.1"], 1).text
    broken = {"empty": (b"", 4000), "not-text": (b"\x06node=\xff", 4000), "no-port": (good, 0)}
    async with AsyncZeroconf(interfaces=["127.0.0.1"]) as stranger, here(ANNA) as anna:
        for name, (txt, port) in broken.items():
            service = AsyncServiceInfo(
                SERVICE,
                f"{name}.{SERVICE}",
                port=port,
                properties=txt,
                server=f"{name}.local.",
                parsed_addresses=["127.0.0.1"],
            )
            await stranger.async_register_service(service, cooperating_responders=True)
        with closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as raw:
            raw.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
            for seed in range(64):
                noise = bytes((seed * 31 + at * at) % 256 for at in range(200))
                # The second looks like a response, so that zeroconf reads on.
                for packet in (noise, b"\0\0\x84\0\0\0\0\x01\0\0\0\0" + noise):
                    raw.sendto(packet, ("224.0.0.251", 5353))
        async with here(BORIS):
            await anna.sees(BORIS)
    assert CHLOE not in {seen.node for seen in anna.received}


# --- between hosts -------------------------------------------------------------------------------


async def doctor(lan: Lan, host: int) -> tuple[int, str]:
    """What `p2pfl doctor` would say on that host, and its exit code."""
    argv = lan.command(host, [sys.executable, "-W", "error", __file__, "doctor"])
    process = await asyncio.create_subprocess_exec(*argv, stdout=asyncio.subprocess.PIPE)
    async with asyncio.timeout(PATIENCE_S):
        output, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode()


@needs_netns
async def test_the_doctor_finds_a_healthy_lan_healthy_over_both_families() -> None:
    with Lan(hosts=2) as lan:
        both = ("--host", "::", "--port", "4000", "--serve")
        async with on(lan, 0, ANNA, *both) as anna, on(lan, 1, BORIS, *both):
            seen = await anna.sees(BORIS)
            assert seen.addresses == (f"{lan.address(1)}:4000", f"[{lan.address6(1)}]:4000")
            code, output = await doctor(lan, 0)
    assert code == 0, output
    assert "ok    multicast: eth0 joins 224.0.0.251" in output
    assert "ok    multicast: eth0 joins ff02::fb" in output
    assert f"own announcement on eth0 ({lan.address(0)}) is heard back" in output
    assert "lo (127.0.0.1, ::1) is skipped: loopback" in output
    assert f"this device's node: 'laptop' (node {ANNA[:8]}) answers at {lan.address(0)}" in output
    assert f"(node {BORIS[:8]}) answers at {seen.addresses[0]}" in output


@needs_netns
async def test_the_doctor_diagnoses_each_unusable_peer() -> None:
    with Lan(hosts=5, ipv4=False) as lan:
        async with AsyncExitStack() as stack:
            anna = await stack.enter_async_context(on(lan, 0, ANNA, "--host", "::", "--serve"))
            others = ["--mute"], ["--port", "4001"], ["--serve", "--swarm", "kitchen"]
            for host, options in enumerate((*others, ["--serve", "--layout", "3f" * 8]), 1):
                await stack.enter_async_context(
                    on(lan, host, f"{host}" * 32, "--host", "::", *options)
                )
            for host in "1234":
                await anna.sees(host * 32)
            code, output = await doctor(lan, 0)
    assert code == 1
    lines = output.splitlines()
    found = {who: [line for line in lines if f"(node {who * 8})" in line] for who in "1234"}
    assert "does not answer in time" in found["1"][0]
    assert f"[{lan.address6(2)}]:4001 refuses the connection" in found["2"][0]
    assert "is of another swarm, 'kitchen'" in found["3"][0]
    assert "other model (structure 3f3f3f3f instead of" in found["4"][0]
    assert "'client isolation'" in lines[lines.index(found["1"][0]) + 1]
    assert "sudo ufw allow 4001/tcp" in lines[lines.index(found["2"][0]) + 1]


@needs_netns
async def test_a_network_that_is_down_at_the_start_is_used_once_it_is_up() -> None:
    with Lan(hosts=2) as lan:
        lan.link_down(1)
        async with on(lan, 0, ANNA) as anna, on(lan, 1, BORIS) as boris:
            # It tells, once, that it waits; only then the cable is plugged in.
            await boris.until(lambda seen: seen.name == "waits")
            lan.link_up(1)
            assert await anna.sees(BORIS)
            assert await boris.sees(ANNA)


@needs_netns
async def test_a_changed_address_is_announced_again_without_a_goodbye() -> None:
    """Boris notices the change at once, while Anna's record of him is too new to be flushed."""
    options = "--port", "4000", "--poll-s", "0.1"
    with Lan(hosts=2, ipv6=False) as lan:
        async with on(lan, 0, ANNA) as anna, on(lan, 1, BORIS, *options) as boris:
            assert (await anna.sees(BORIS)).addresses == (f"{lan.address(1)}:4000",)
            await boris.sees(ANNA)
            fresh = lan.address(1).rsplit(".", 1)[0] + ".99"
            lan.readdress(1, fresh)
            await anna.until(lambda seen: seen.addresses == (f"{fresh}:4000",))
            assert not any(seen.gone for seen in anna.received)


@needs_netns
async def test_a_pulled_cable_sends_no_goodbye_and_discovery_resumes() -> None:
    with Lan(hosts=2) as lan:
        async with on(lan, 0, ANNA) as anna:
            async with on(lan, 1, BORIS) as boris:
                await anna.sees(BORIS)
                lan.link_down(1)
                await boris.until(lambda seen: seen.name == "waits")
                lan.link_up(1)
                async with on(lan, 0, CHLOE):
                    await boris.sees(CHLOE)
            await anna.until(lambda seen: seen.node == BORIS and seen.gone)
        assert [seen.gone for seen in anna.received if seen.node == BORIS] == [False, True]


# --- the process ---------------------------------------------------------------------------------


async def serve(options: argparse.Namespace, stack: AsyncExitStack) -> int:
    """Answer `/v1/status`, or be mute, or bind a port and never listen; give the port."""
    family = socket.AF_INET6 if ":" in options.host else socket.AF_INET
    sock = stack.enter_context(closing(socket.socket(family)))
    sock.bind((options.host, options.port))
    if options.mute:
        sock.listen()
    if options.serve:
        fields = {"node": options.node, "swarm": options.swarm, "layout": options.layout}
        fields["version"] = "0.19.0"

        async def status(_: web.Request) -> web.Response:
            return web.json_response(fields)

        app = web.Application()
        app.router.add_get("/v1/status", status)
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.SockSite(runner, sock).start()
    return int(sock.getsockname()[1])


async def announce(options: argparse.Namespace) -> None:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    async with AsyncExitStack() as stack:
        port = await serve(options, stack)
        node = Announcement(options.node, "laptop", options.swarm, options.layout, "1")
        mdns = Mdns(node, lambda: join(options.host, port), poll_s=options.poll_s)
        async for seen in mdns.events():
            write(asdict(seen))


def write(fields: Any) -> None:
    sys.stdout.write(fields if isinstance(fields, str) else json.dumps(fields) + "\n")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("node")
    parser.add_argument("--swarm", default="garden")
    parser.add_argument("--layout", default=LAYOUT)
    parser.add_argument("--host", default="0.0.0.0")
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--poll-s", type=float, default=POLL_S)
    for flag in ("--serve", "--mute"):
        parser.add_argument(flag, action="store_true")
    options = parser.parse_args()
    if options.node == "doctor":
        findings = asyncio.run(diagnose(version="1", seconds=1.5))
        write(render(findings))
        return exit_code(findings)
    logging.getLogger("p2pfl").addHandler(WarningPrinter())
    with suppress(asyncio.CancelledError):
        asyncio.run(announce(options))
    return 0


class WarningPrinter(logging.Handler):
    """Prints a warning as if it were an announcement, so that the test can wait for it."""

    def emit(self, record: logging.LogRecord) -> None:
        write(asdict(PeerAnnouncement((record.getMessage(),), name="waits")))


if __name__ == "__main__":
    sys.exit(main())
