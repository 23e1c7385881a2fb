"""What `p2pfl doctor` finds; between hosts: tests/integration/test_discovery."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from ipaddress import ip_interface
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from p2pfl.cli.resolve import _with_own_addresses
from p2pfl.core.wire import releases
from p2pfl.lan.discovery import link_diagnostics
from p2pfl.lan.discovery.diagnostics import (
    Finding,
    _runs_here,
    diagnose,
    exit_code,
    family_finding,
    interface_findings,
    listener_finding,
    multicast_finding,
    own_findings,
    peer_findings,
    render,
    site_findings,
)
from p2pfl.lan.discovery.site_diagnostics import outdated_callers
from p2pfl.lan.discovery.system_advice import advice
from p2pfl.lan.interfaces import Interface, Verdict
from p2pfl.lan.transport import status_request
from p2pfl.lan.transport.status_request import StatusReply
from p2pfl.ports import PeerAnnouncement
from tests.lan.transport.test_http import closed_port

NODE, LAYOUT = "0123456789abcdef" * 2, "9a8b7c6d5e4f3a2b"
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


def interface(name: str, verdict: Verdict, *addresses: str) -> Interface:
    return Interface(name, 1, tuple(ip_interface(a) for a in addresses), verdict)


def peer(*addresses: str, **fields: str) -> PeerAnnouncement:
    defaults = {"node": NODE, "swarm": "kitchen", "layout": LAYOUT, "version": "1", "name": "pi"}
    return PeerAnnouncement(addresses, **(defaults | fields))


@asynccontextmanager
async def answering(handler: Handler) -> AsyncIterator[str]:
    """Something on loopback that answers `/v1/status`; gives its address."""
    app = web.Application()
    app.router.add_get("/v1/status", handler)
    async with TestServer(app) as server:
        yield f"127.0.0.1:{server.port}"


async def is_node(_: web.Request) -> web.StreamResponse:
    return web.json_response(
        {"node": NODE, "swarm": "kitchen", "layout": LAYOUT, "version": "0.19.0"}
    )


async def examined(other: PeerAnnouncement, swarm: str | None = "kitchen") -> list[Finding]:
    return await peer_findings([other], swarm, LAYOUT, "1", 3.0)


def test_fixes_follow_their_findings_and_only_problems_give_exit_code_one() -> None:
    findings = [Finding("mdns", "ok", "fine"), Finding("port", "info", "it is shut", "open it")]
    assert render(findings).splitlines() == [
        "ok    mdns: fine",
        "info  port: it is shut",
        "      → open it",
    ]
    assert exit_code(findings) == 0
    assert exit_code([Finding("port", "wrong", "x", "y"), *findings]) == 1


# --- this device ---------------------------------------------------------------------------------


def test_every_interface_is_found_with_its_reason() -> None:
    found = [
        interface("lo", Verdict.LOOPBACK, "127.0.0.1/8"),
        interface("eth0", Verdict.USED, "192.168.1.5/24"),
        interface("wlan0", Verdict.DOWN),
    ]
    assert interface_findings(found) == [
        Finding(
            "interface", "info", "lo (127.0.0.1) is skipped: loopback", "--interface lo uses it"
        ),
        Finding("interface", "ok", "eth0 (192.168.1.5) is used"),
        Finding("interface", "info", "wlan0 (no address) is skipped: down"),
    ]
    wrong = interface_findings([found[0], found[2]])[-1]
    assert wrong.verdict == "wrong"
    assert wrong.text == "no interface is usable: lo (loopback), wlan0 (down)"
    assert wrong.fix.startswith("connect wlan0 to a network, or use --interface lo")


@pytest.mark.parametrize(
    ("addresses", "verdict", "text"),
    [
        (["192.168.1.5/24", "fd00::5/64"], "ok", "IPv4 and IPv6"),
        (["192.168.1.5/24", "fe80::5/64"], "info", "IPv4 only"),
        (["fd00::5/64"], "info", "IPv6 only"),
        (["fe80::5/64"], "info", "only link-local"),
    ],
)
def test_the_address_families_are_reported(addresses: list[str], verdict: str, text: str) -> None:
    finding = family_finding([interface("eth0", Verdict.USED, *addresses)])
    assert finding.verdict == verdict
    assert finding.text.startswith(text)


async def test_an_address_that_is_not_here_joins_no_group_and_takes_no_connections() -> None:
    elsewhere = interface("eth7", Verdict.USED, "192.0.2.77/24")
    finding = multicast_finding(elsewhere, "192.0.2.77")
    assert finding.verdict == "wrong"
    assert finding.text.startswith("eth7 cannot join 224.0.0.251: ")
    assert "--peer HOST:PORT" in finding.fix
    finding = await listener_finding("192.0.2.77")
    assert finding.verdict == "wrong"
    assert finding.text.startswith("192.0.2.77 does not take connections")
    assert (await listener_finding("127.0.0.1")).verdict == "ok"


async def test_the_node_at_the_given_port_is_checked() -> None:
    async with answering(is_node) as address:
        port = int(address.split(":")[1])
        findings = await diagnose(interfaces=["lo"], port=port, seconds=0.1)
    (found,) = [finding for finding in findings if finding.topic == "this device's node"]
    assert found.text.startswith(f"'unnamed' (node 01234567) answers at {address}")
    with closed_port() as address:
        port = int(address.split(":")[1])
        findings = await diagnose(interfaces=["lo"], port=port, seconds=0.1)
    (wrong,) = [finding for finding in findings if finding.verdict == "wrong"]
    assert wrong.text.startswith("no node answers at that port: ")
    assert f"{address} refuses the connection" in wrong.text
    assert "--bind 0.0.0.0" in wrong.fix


async def test_a_port_is_checked_on_a_device_with_only_a_link_local_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cable = interface("eth7", Verdict.USED, "fe80::5%1/64")
    monkeypatch.setattr("p2pfl.lan.discovery.diagnostics.survey", lambda _: [cable])
    monkeypatch.setattr("p2pfl.lan.discovery.diagnostics.multicast_addresses", lambda _: [])
    findings = await diagnose(interfaces=["eth7"], port=9, seconds=0.1)
    assert "no node answers at that port: [fe80::5%1]:9" in render(findings)


async def test_a_connection_that_times_out_has_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_request, "STATUS_S", 0.01)
    monkeypatch.setattr(asyncio, "open_connection", lambda *_: asyncio.Event().wait())
    assert (await listener_finding("127.0.0.1")).text.endswith("connections: no answer")


def status(address: str, **fields: object) -> StatusReply:
    return StatusReply(address, "node", {"node": NODE, "uptime_s": 60.0, **fields})


@pytest.mark.parametrize(
    ("ours", "theirs", "is_found"),
    [
        ({}, {NODE: {"unreachable": 3}}, True),
        ({}, {NODE: {"timeout": 3}}, True),
        ({}, {"other": {"timeout": 3}}, False),
        ({"exchanges": {"responder": {"flow": 1}}}, {NODE: {"timeout": 3}}, False),
        ({"uptime_s": 5.0}, {NODE: {"timeout": 3}}, False),
        ({}, ["nonsense"], False),
    ],
)
def test_a_firewall_of_this_device_is_known_by_the_attempts_of_others(
    *, ours: dict[str, object], theirs: object, is_found: bool
) -> None:
    there = status("10.0.0.2:1", refusals=theirs)
    found = own_findings(status("10.0.0.1:4000", **ours), [there])
    assert [finding.verdict for finding in found] == ["wrong"] * is_found
    assert all(advice(4000).allow_port in finding.fix for finding in found)


async def test_a_copied_identity_is_found_though_nobody_else_is_seen() -> None:
    """Both devices are announced under one name, so neither sees another node."""
    ours = status("10.0.0.1:4000", faults={"copied": 1})
    (finding,) = await peer_findings([], "kitchen", None, None, 0.1, ours=ours)
    assert (finding.topic, finding.verdict) == ("identity", "wrong")
    assert "delete identity.json" in finding.fix


# --- the others ----------------------------------------------------------------------------------


async def test_finding_no_peers_is_no_error_but_gives_hints() -> None:
    (finding,) = await peer_findings([], "kitchen", LAYOUT, "1", 3.0)
    assert finding.verdict == "info"
    assert "client isolation" in finding.fix
    assert "--peer HOST:PORT" in finding.fix


async def test_a_peer_is_fine_if_it_answers_at_one_of_its_addresses() -> None:
    with closed_port() as shut:
        async with answering(is_node) as address:
            (finding,) = await examined(peer(shut, address))
    text = f"'pi' (node 01234567) answers at {address} ({shut} refuses the connection)"
    assert finding == Finding("peer", "ok", text)


async def test_a_visible_peer_that_refuses_is_wrong_and_the_firewall_is_named() -> None:
    with closed_port() as address:
        (finding,) = await examined(peer(address))
    port = address.split(":")[1]
    assert finding.verdict == "wrong"
    assert f"cannot be reached: {address} refuses the connection" in finding.text
    assert advice(port).allow_port in finding.fix


@pytest.mark.parametrize(
    ("has_small_mtu", "fix"), [(False, "client isolation"), (True, "lower the MTU")]
)
async def test_a_silent_peer_is_distinguished_from_a_small_mtu(
    has_small_mtu: bool, fix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_diagnostics, "PATIENT_S", 0.2)
    monkeypatch.setattr(link_diagnostics, "SPREAD_S", 0.0)
    monkeypatch.setattr(link_diagnostics, "STATUS_S", 60.0 if has_small_mtu else 0.2)

    writers = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        if has_small_mtu and b"/v1/status" not in await reader.readline():
            writer.write(b"HTTP/1.1 404 Not Found\r\n\r\n")

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        (finding,) = await examined(peer(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        for writer in writers:
            writer.close()
            await writer.wait_closed()
    assert finding.verdict == "wrong"
    assert fix in finding.fix


STRANGERS: dict[str, dict[str, Any]] = {
    "html": {"text": "<h1>A printer</h1>", "content_type": "text/html"},
    "another": {"text": json.dumps({"node": "f" * 32})},
    "a list": {"text": json.dumps([NODE])},
    "deep": {"text": "[" * 100_000},
    "binary": {"body": bytes(range(256))},
    "huge": {"text": '{"node": "' + "a" * 2**21 + '"}'},
    "elsewhere": {"status": 302, "headers": {"Location": "http://192.0.2.1/v1/status"}},
}


@pytest.mark.parametrize("reply", STRANGERS.values(), ids=STRANGERS)
async def test_another_server_is_not_taken_for_the_peer(reply: dict[str, Any]) -> None:
    async def is_stranger(_: web.Request) -> web.StreamResponse:
        return web.Response(**reply)

    async with answering(is_stranger) as address:
        (finding,) = await examined(peer(address))
    assert finding.verdict == "wrong"
    assert "restart the node there with another --port" in finding.fix


@pytest.mark.parametrize(
    ("fields", "verdict", "text", "fix"),
    [
        (
            {"swarm": "garage"},
            "info",
            "is of another swarm, 'garage'",
            "start both with --swarm kitchen",
        ),
        ({"swarm": f"key-{'a' * 16}"}, "info", "but no key was given", "--key-file"),
        ({"layout": "3f" * 8}, "wrong", "other model", "the same TASK"),
        ({"version": "7"}, "wrong", "other protocol version 7 (this is 1)", "the same version"),
    ],
)
async def test_a_peer_that_does_not_fit_is_reported_with_the_fix(
    fields: dict[str, str], verdict: str, text: str, fix: str
) -> None:
    async with answering(is_node) as address:
        finding = (await examined(peer(address, **fields)))[0]
    assert finding.verdict == verdict
    assert text in finding.text
    assert fix in finding.fix


def test_a_direct_cable_gets_the_advice_to_name_its_interface():
    findings = interface_findings([interface("eth0", Verdict.LINK_LOCAL, "169.254.3.4/16")])
    assert ["--interface eth0" in finding.fix for finding in findings] == [True, True]


async def test_an_address_that_two_devices_have_stands_only_for_the_node_that_answers():
    async with answering(is_node) as shared:
        other = f"127.0.0.1:{closed_port()}"
        ours, theirs = peer(shared, other), peer(shared, other, node="f" * 32)
        assert await _runs_here(ours, [shared], None)
        assert not await _runs_here(theirs, [shared], None)
        found = await _with_own_addresses([ours, theirs], None)
    assert [one.addresses for one in found] == [(shared,), (other,)]


async def test_names_are_resolved_by_the_system_whatever_aiohttp_prefers(monkeypatch):
    monkeypatch.setattr("aiohttp.connector.DefaultResolver", None)
    async with answering(is_node) as address:
        named = address.replace("127.0.0.1", "localhost")
        (reply,) = await status_request.request_statuses([named], seconds=30)
    assert reply.outcome == "node"


@pytest.mark.parametrize("stated", [{"version": "0.18.0"}, {}])
async def test_a_node_of_an_outdated_release_must_be_upgraded(stated):
    async def is_outdated(_):
        return web.json_response({"node": NODE, "name": "pi", **stated})

    async with answering(is_outdated) as address:
        found = await examined(peer(address)) + await site_findings([address], None)
    text = "'pi' (node 01234567) is left out: it runs an older p2pfl, and must be upgraded"
    assert [one.text.startswith(text) for one in found if one.verdict == "wrong"] == [True, True]


def test_so_must_one_that_only_this_devices_node_has_met():
    why = releases.OUTDATED
    left_out = {"10.0.0.2:1": why, "10.0.0.3:1": why, "10.0.0.4:1": "other model"}
    ours = StatusReply("10.0.0.1:1", "node", {"incompatible": left_out})
    assert list(outdated_callers(ours, {"10.0.0.3:1"})) == [
        ("outdated", {"who": "the node at 10.0.0.2:1", "why": why})
    ]
